// The graphs of requests, errors and latency of the whole cluster. They share one cursor.

import { byId, element, setHidden, setText } from './elements.js';
import { timeTicks } from './history.js';
import { clockFormat, counted, latencyText, minuteFormat, rateText, whole } from './text.js';

/** @typedef {import('./history.js').History} History */
/** @typedef {import('./history.js').Period} Period */
/** @typedef {import('./history.js').Sample} Sample */

/**
 * @typedef {object} Series
 * @property {string} name
 * @property {string} look The classes of its line.
 * @property {(sample: Sample, seconds: number) => number | null} valueOf
 *
 * @typedef {object} Scale
 * @property {number[]} ticks
 * @property {(value: number) => number} shareOf The height of a value, from 0 to 1.
 *
 * @typedef {object} Graph
 * @property {string} title
 * @property {Series[]} series
 * @property {(values: number[]) => Scale} scaleOf
 * @property {(value: number) => string} text
 */

const HEIGHT = 130;
const MARGIN = { left: 52, top: 8, bottom: 20 };
const PLOT_HEIGHT = HEIGHT - MARGIN.top - MARGIN.bottom;

/** @type {Graph[]} */
const GRAPHS = [
  { title: 'Requests per second, at all nodes', scaleOf: linearScale, text: rateText, series: [
    { name: 'reads', look: 'reads', valueOf: (sample, seconds) => sample.reads.count / seconds },
    { name: 'writes', look: 'writes', valueOf: (sample, seconds) => (sample.writes.count + sample.large_writes.count) / seconds },
    { name: 'across shards', look: 'writes dotted', valueOf: (sample, seconds) => sample.crossing_writes / seconds },
    { name: 'failed conditions', look: 'rejected dotted', valueOf: (sample, seconds) => sample.failed_conditions / seconds },
  ] },
  { title: 'Errors per second', scaleOf: linearScale, text: rateText, series: [
    { name: 'reads', look: 'reads', valueOf: (sample, seconds) => sample.reads.failed / seconds },
    { name: 'writes', look: 'writes', valueOf: (sample, seconds) => (sample.writes.failed + sample.large_writes.failed) / seconds },
    { name: 'rejected', look: 'rejected dotted', valueOf: (sample, seconds) => sample.rejected / seconds },
  ] },
  latencyGraph('Latency of reads', 'reads'),
  latencyGraph('Latency of small writes', 'writes'),
  { title: 'Latency of large writes', scaleOf: logarithmicScale, text: latencyText, series: [
    { name: 'median', look: 'writes', valueOf: (sample) => sample.large_writes.median_us },
    { name: '99\u00a0%', look: 'writes dashed', valueOf: (sample) => sample.large_writes.p99_us },
    { name: 'slowest', look: 'slowest', valueOf: (sample) => sample.large_writes.slowest_us },
  ] },
  { title: 'Wait of large writes at their leaders', scaleOf: logarithmicScale, text: latencyText, series: [
    { name: 'median', look: 'writes', valueOf: (sample) => sample.large_write_wait.median_us },
    { name: '99\u00a0%', look: 'writes dashed', valueOf: (sample) => sample.large_write_wait.p99_us },
  ] },
];

/** @type {Period | null} */
let shown = null;
/**
 * The slot at the pointer. Without one, the legends show the newest sample.
 * @type {number | null}
 */
let cursor = null;

const figures = GRAPHS.map(createFigure);
byId('graphs').append(...figures.map((figure) => figure.root));

/** @param {History} history @param {Period} period @param {(id: number) => string} nameOf */
export function renderGraphs(history, period, nameOf) {
  const isNew = period !== shown;
  shown = period;
  setHidden(byId('traffic'), false);
  setText(byId('traffic-summary'), summaryText(period));
  setText(byId('traffic-gaps'), gapsText(history, period, nameOf));
  for (const figure of figures) {
    if (isNew || figure.width !== figure.plot.clientWidth) draw(figure, period);
  }
  renderCursor();
}

/** @param {string} title @param {'reads' | 'writes'} kind @returns {Graph} */
function latencyGraph(title, kind) {
  return { title, scaleOf: logarithmicScale, text: latencyText, series: [
    { name: 'median', look: kind, valueOf: (sample) => sample[kind].median_us },
    { name: '99\u00a0%', look: `${kind} dashed`, valueOf: (sample) => sample[kind].p99_us },
    { name: 'slowest', look: 'slowest', valueOf: (sample) => sample[kind].slowest_us },
  ] };
}

/** @param {number[]} values @returns {Scale} */
function linearScale(values) {
  const most = Math.max(1, ...values);
  const power = 10 ** Math.floor(Math.log10(most));
  const top = power * ([1, 1.2, 1.6, 2, 3, 4, 5, 6, 8].find((factor) => factor * power >= most) ?? 10);
  return { ticks: [0, top / 2, top], shareOf: (value) => value / top };
}

/**
 * An election takes a thousand times as long as a read.
 * @param {number[]} values
 * @returns {Scale}
 */
function logarithmicScale(values) {
  const low = Math.floor(Math.log10(Math.min(1_000, ...values)));
  const high = Math.ceil(Math.log10(Math.max(10_000, ...values)));
  const ticks = Array.from({ length: high - low + 1 }, (_, tick) => 10 ** (low + tick));
  return { ticks, shareOf: (value) => (Math.log10(value) - low) / (high - low) };
}

/** @param {Graph} graph */
function createFigure(graph) {
  const values = graph.series.map(() => element('b'));
  const keys = graph.series.map(({ name, look }, place) => {
    const line = shape('svg', { width: 16, height: 8 }, shape('path', { class: `series ${look}`, d: 'M1 4H15' }));
    return element('span', 'legend-item', line, name, values[place]);
  });
  const plot = element('div', 'plot');
  const root = element('figure', 'graph', element('figcaption', '', graph.title), plot, element('p', 'legend', ...keys));
  plot.tabIndex = 0;
  plot.setAttribute('role', 'application');
  plot.setAttribute('aria-label', `${graph.title}. Use the arrow keys to move through the samples.`);
  plot.addEventListener('pointermove', (event) => point(plot, event));
  plot.addEventListener('pointerleave', (event) => event.pointerType === 'mouse' && moveCursor(null));
  plot.addEventListener('blur', () => moveCursor(null));
  plot.addEventListener('keydown', (event) => press(root, event));
  return { graph, root, plot, values, marker: shape('path', { class: 'marker' }), width: 0 };
}

/** @param {string} name @param {Record<string, string | number>} attributes @param {...(Node | string)} children */
function shape(name, attributes, ...children) {
  const made = document.createElementNS('http://www.w3.org/2000/svg', name);
  for (const [attribute, value] of Object.entries(attributes)) made.setAttribute(attribute, String(value));
  made.append(...children);
  return made;
}

/** @param {number} share From 0 to 1. @param {number} width */
function xOf(share, width) {
  return (MARGIN.left + share * (width - MARGIN.left)).toFixed(1);
}

/** @param {number} share From 0 to 1. */
function yOf(share) {
  return (MARGIN.top + (1 - share) * PLOT_HEIGHT).toFixed(1);
}

/** @param {ReturnType<typeof createFigure>} figure @param {Period} period */
function draw(figure, period) {
  const { graph, plot } = figure;
  const width = plot.clientWidth;
  const seconds = period.sampleMs / 1_000;
  const lines = graph.series.map(({ valueOf }) => period.slots.map((sample) => sample && valueOf(sample, seconds)));
  const scale = graph.scaleOf(lines.flat().filter((value) => value !== null));
  const paths = lines.map((values, place) => {
    return shape('path', { class: `series ${graph.series[place].look}`, d: pathOf(values, scale, width) });
  });
  const parts = [gapBand(period, width), ...axes(graph, scale, period, width), ...paths.reverse(), figure.marker];
  plot.replaceChildren(shape('svg', { width, height: HEIGHT, 'aria-hidden': 'true' }, ...parts));
  figure.width = width;
}

/**
 * A line that is interrupted where values are missing.
 * @param {(number | null)[]} values
 * @param {Scale} scale
 * @param {number} width
 */
function pathOf(values, scale, width) {
  const steps = values.map((value, slot) => {
    if (value === null) return '';
    const at = `${xOf((slot + 0.5) / values.length, width)} ${yOf(scale.shareOf(value))}`;
    // With `h0`, a single value is visible as a dot.
    return (values[slot - 1] ?? null) === null ? `M${at}h0` : `L${at}`;
  });
  return steps.join('');
}

/**
 * Marks the times at which a node has taken no sample.
 * @param {Period} period
 * @param {number} width
 */
function gapBand({ slots }, width) {
  const boxes = slots.map((sample, slot) => {
    if (!sample?.missing.length) return '';
    return `M${xOf(slot / slots.length, width)} ${yOf(0)}V${yOf(1)}H${xOf((slot + 1) / slots.length, width)}V${yOf(0)}Z`;
  });
  return shape('path', { class: 'gap', d: boxes.join('') });
}

/** @param {Graph} graph @param {Scale} scale @param {Period} period @param {number} width */
function axes(graph, scale, period, width) {
  const levels = scale.ticks.flatMap((value) => {
    const y = yOf(scale.shareOf(value));
    const label = shape('text', { class: 'level', x: MARGIN.left - 6, y }, graph.text(value));
    return [shape('path', { class: 'grid', d: `M${MARGIN.left} ${y}H${width}` }), label];
  });
  const times = timeTicks(period, width - MARGIN.left).flatMap(({ atMs, share }) => {
    const x = xOf(share, width);
    const label = shape('text', { class: 'time', x, y: HEIGHT - 4 }, minuteFormat.format(atMs));
    return [shape('path', { class: 'grid', d: `M${x} ${yOf(0)}v4` }), label];
  });
  return [...levels, ...times];
}

/** @param {HTMLElement} plot @param {PointerEvent} event */
function point(plot, event) {
  const box = plot.getBoundingClientRect();
  const share = (event.clientX - box.left - MARGIN.left) / (box.width - MARGIN.left);
  moveCursor(Math.floor(share * (shown?.slots.length ?? 0)));
}

/** @param {HTMLElement} figure @param {KeyboardEvent} event */
function press(figure, event) {
  const step = new Map([['ArrowLeft', -1], ['ArrowRight', 1], ['Home', -Infinity], ['End', Infinity]]).get(event.key);
  if (!step || !shown) return;
  event.preventDefault();
  moveCursor((cursor ?? shown.slots.length - 1) + step);
  setText(byId('announcement'), `${byId('traffic-time').textContent} ${figure.lastChild?.textContent}`);
}

/** @param {number | null} slot */
function moveCursor(slot) {
  cursor = slot === null || !shown ? null : Math.max(0, Math.min(shown.slots.length - 1, slot));
  renderCursor();
}

function renderCursor() {
  if (!shown) return;
  const { slots, startMs, sampleMs } = shown;
  const slot = Math.min(cursor ?? Infinity, slots.length - 1);
  const sample = slots[slot];
  const [from, to] = [slot, slot + 1].map((bound) => clockFormat.format(startMs + bound * sampleMs));
  setText(byId('traffic-time'), `Values from ${from} to ${to}.`);
  for (const { graph, values, marker, width } of figures) {
    marker.setAttribute('d', cursor === null ? '' : `M${xOf((slot + 0.5) / slots.length, width)} ${yOf(0)}V${yOf(1)}`);
    graph.series.forEach(({ valueOf }, place) => {
      const value = sample && valueOf(sample, sampleMs / 1_000);
      setText(values[place], value === null ? '–' : graph.text(value));
    });
  }
}

/** @param {Period} period */
function summaryText({ slots }) {
  const samples = slots.filter((sample) => sample !== null);
  if (samples.length === 0) return 'The first sample follows within 10 seconds.';
  /** @param {(sample: Sample) => number} valueOf */
  const sum = (valueOf) => samples.reduce((total, sample) => total + valueOf(sample), 0);
  const reads = counted(sum((sample) => sample.reads.count), 'read', 'reads');
  const writes = counted(sum((sample) => sample.writes.count + sample.large_writes.count), 'write', 'writes');
  const failed = whole(sum((sample) => sample.reads.failed + sample.writes.failed + sample.large_writes.failed));
  const conditions = counted(sum((sample) => sample.failed_conditions), 'failed condition', 'failed conditions');
  return `${reads} and ${writes}, of which ${failed} failed; ${whole(sum((sample) => sample.rejected))} rejected; ${conditions}`;
}

/**
 * Says whose requests the graphs lack.
 * @param {History} history
 * @param {Period} period
 * @param {(id: number) => string} nameOf
 */
function gapsText(history, { slots, sampleMs, endMs }, nameOf) {
  const texts = history.nodes.map(({ id, has_samples: hasSamples, engine }) => {
    // A node with an engine has sent its facts, so it has only just started.
    if (!hasSamples) return engine === null ? `No history of ${nameOf(id)}: it is down or cannot be reached.` : '';
    const times = slots.flatMap((sample) => (sample?.missing.includes(id) ? [sample.end_ms] : []));
    if (times.length === 0) return '';
    const [first, last] = [times[0] - sampleMs, times[times.length - 1]];
    const [from, to] = [clockFormat.format(first), clockFormat.format(last)];
    const isOneGap = times.length * sampleMs === last - first;
    const when = isOneGap && last === endMs ? `since ${from}` : `${isOneGap ? '' : 'at times '}from ${from} to ${to}`;
    return `Shaded: no samples of ${nameOf(id)} ${when}.`;
  });
  return texts.filter((text) => text !== '').join(' ');
}
