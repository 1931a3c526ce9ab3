// The table of keyspaces, and the names that they give to their shards.

import { KeyedList, byId, element, setHidden, setStyle, setText } from './elements.js';
import { byteText, plain, whole, withVisibleBlanks } from './text.js';

/**
 * @typedef {object} Keyspace
 * @property {string} name
 * @property {string} prefix
 * @property {'ordered' | 'hash' | 'etcd'} kind
 * @property {number | null} bytes
 * @property {number | null} limit_bytes
 * @property {number[]} shards The shards that have only its keys, in key order.
 *
 * @typedef {{id: number, keys: number, operations: number, loadBytes: number}} Shard
 */

const rows = new KeyedList(byId('keyspace-rows'), createRow);

/**
 * Names such as `invoices 3 of 8`, by shard.
 * @param {Keyspace[]} keyspaces
 * @returns {Map<number, string>}
 */
export function shardNames(keyspaces) {
  return new Map(keyspaces.flatMap(({ name, shards }) => shards.map((id, place) => {
    return [id, shards.length === 1 ? plain(name) : `${plain(name)} ${place + 1} of ${shards.length}`];
  })));
}

/** @param {Keyspace[]} keyspaces @param {Shard[]} shards */
export function renderKeyspaces(keyspaces, shards) {
  setHidden(byId('keyspaces'), keyspaces.length === 0);
  const byShard = new Map(shards.map((shard) => [shard.id, shard]));
  rows.update(keyspaces, (keyspace) => keyspace.name, (row, keyspace) => {
    fillRow(row, keyspace, keyspace.shards.flatMap((id) => byShard.get(id) ?? []));
  });
}

function createRow() {
  const [name, prefix, kind] = [element('bdi', 'strong'), element('bdi', 'key'), element('td')];
  const [shards, size, operations, bytes] = Array.from({ length: 4 }, () => element('td', 'number'));
  const [fill, limit] = [element('span', 'fill'), element('span')];
  const meter = element('span', 'meter', fill);
  const cells = [element('td', '', name), element('td', '', prefix), kind, shards, size];
  const root = element('tr', '', ...cells, element('td', '', element('span', 'quota', meter, limit)), operations, bytes);
  return { root, name, prefix, kind, shards, size, meter, fill, limit, operations, bytes };
}

/** @param {ReturnType<typeof createRow>} row @param {Keyspace} keyspace @param {Shard[]} shards */
function fillRow(row, keyspace, shards) {
  /** @param {(shard: Shard) => number} valueOf */
  const sum = (valueOf) => shards.reduce((total, shard) => total + valueOf(shard), 0);
  const hasShards = shards.length > 0;
  setText(row.name, plain(keyspace.name));
  setText(row.prefix, withVisibleBlanks(plain(keyspace.prefix)));
  setText(row.kind, plain(keyspace.kind));
  setText(row.shards, hasShards ? whole(shards.length) : 'shared');
  setText(row.size, keyspace.bytes === null ? '–' : byteText(keyspace.bytes));
  setText(row.operations, hasShards ? `${whole(sum((shard) => shard.operations))}\u00a0ops/s` : '–');
  setText(row.bytes, hasShards ? `${byteText(sum((shard) => shard.loadBytes))}/s` : '–');
  fillLimit(row, keyspace);
}

/** @param {ReturnType<typeof createRow>} row @param {Keyspace} keyspace */
function fillLimit(row, { bytes, limit_bytes: limit }) {
  setHidden(row.meter, limit === null);
  if (limit === null) return setText(row.limit, 'none');
  const percent = Math.floor((100 * (bytes ?? 0)) / limit);
  setStyle(row.fill, 'inline-size', `${Math.min(100, percent)}%`);
  row.meter.toggleAttribute('data-full', percent >= 100);
  setText(row.limit, `${whole(percent)}\u00a0% of ${byteText(limit)}`);
}
