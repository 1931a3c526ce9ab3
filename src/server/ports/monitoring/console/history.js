// The last hour of the cluster, as history.json has it, and the part of it that the page shows.

/**
 * @typedef {object} Answers The reads or the writes of all nodes in one sample.
 * @property {number} count
 * @property {number} failed
 * @property {number | null} median_us
 * @property {number | null} p99_us
 * @property {number | null} slowest_us
 *
 * @typedef {object} Sample
 * @property {number} end_ms
 * @property {Answers} reads
 * @property {Answers} writes Without the large ones.
 * @property {Answers} large_writes
 * @property {{median_us: number | null, p99_us: number | null}} large_write_wait At the leaders, before the log.
 * @property {number} rejected
 * @property {number} failed_conditions
 * @property {number} crossing_writes The writes with keys in several shards.
 * @property {[shard: number, operations: number, bytes: number][]} loads
 * @property {number} newest_shard Shards with higher ids did not exist yet.
 * @property {number[]} missing The nodes that have taken no sample.
 *
 * @typedef {object} NodeFacts
 * @property {number} id
 * @property {boolean} has_samples
 * @property {string | null} version
 * @property {string | null} engine
 * @property {number | null} memory_bytes
 * @property {number | null} watches
 * @property {{engine: number, versions: number, log: number, reserve: number, other: number} | null} disk Bytes.
 *
 * @typedef {object} History
 * @property {number} sample_ms
 * @property {number} end_ms
 * @property {Sample[]} samples Oldest first.
 * @property {NodeFacts[]} nodes
 * @property {number | null} last_backup_ms
 * @property {{source: string, complete_ms: number | null, behind_ms: number | null} | null} standby
 *
 * @typedef {object} Period
 * @property {number} startMs
 * @property {number} endMs
 * @property {number} sampleMs
 * @property {(Sample | null)[]} slots One for each sample time, oldest first.
 */

const MINUTE_MS = 60_000;

/** The lengths of the periods that the page offers. */
export const PERIOD_MINUTES = [5, 15, 60];

/**
 * Adds the answer to a request for the samples after `afterMs`.
 * @param {History | null} known
 * @param {History} answer
 * @param {number} afterMs
 * @returns {History}
 */
export function extended(known, answer, afterMs) {
  const earlier = (known?.samples ?? []).filter((sample) => sample.end_ms <= afterMs);
  return { ...answer, samples: [...earlier, ...answer.samples] };
}

/**
 * The shortest period that has all samples.
 * @param {History} history
 */
export function fittingMinutes(history) {
  const age = history.end_ms - (history.samples[0]?.end_ms ?? history.end_ms);
  return PERIOD_MINUTES.find((minutes) => age < minutes * MINUTE_MS) ?? Math.max(...PERIOD_MINUTES);
}

/** @param {History} history @param {number} minutes @returns {Period} */
export function periodOf(history, minutes) {
  const { end_ms: endMs, sample_ms: sampleMs } = history;
  const startMs = endMs - minutes * MINUTE_MS;
  const samples = new Map(history.samples.map((sample) => [sample.end_ms, sample]));
  const length = (endMs - startMs) / sampleMs;
  const slots = Array.from({ length }, (_, slot) => samples.get(startMs + (slot + 1) * sampleMs) ?? null);
  return { startMs, endMs, sampleMs, slots };
}

/**
 * Round times in a period, with their positions from 0 to 1. They are not close to its ends.
 * @param {Period} period
 * @param {number} width The pixels of the axis.
 */
export function timeTicks({ startMs, endMs }, width) {
  const length = endMs - startMs;
  const step = MINUTE_MS * ([1, 2, 5, 10, 15].find((minutes) => (minutes * MINUTE_MS * width) / length >= 60) ?? 30);
  const first = Math.ceil(startMs / step) * step;
  const times = Array.from({ length: Math.ceil(length / step) }, (_, tick) => first + tick * step);
  const ticks = times.map((atMs) => ({ atMs, share: (atMs - startMs) / length }));
  return ticks.filter(({ share }) => Math.min(share, 1 - share) * width >= 16);
}

/**
 * The load of each of today's shards in a sample. A shard that did not exist yet was split from the one to its left, and
 * gets that shard's load.
 * @param {Sample} sample
 * @param {{id: number}[]} shards In key order.
 * @param {'operations' | 'bytes'} measure
 */
export function loadsIn(sample, shards, measure) {
  const loads = new Map(sample.loads.map((load) => [load[0], load[measure === 'operations' ? 1 : 2]]));
  let left = 0;
  return shards.map(({ id }) => {
    left = id > sample.newest_shard ? left : loads.get(id) ?? 0;
    return left;
  });
}
