// The console of a Quorate node: loads placement's overview and the history of the cluster, and shows them.
//
// Everything shown comes from users or from the network. It is only used as text (textContent, fillText),
// never as markup, selector or property name. Elements are created once and then updated in place, so that
// focus, selection and scroll positions are kept.

import { KeyedList, byId, element, keyOfPlace, setAttribute, setHidden, setStyle, setText } from './elements.js';
import { renderGraphs } from './graphs.js';
import { PERIOD_MINUTES, extended, fittingMinutes, loadsIn, periodOf, timeTicks } from './history.js';
import { renderKeyspaces, shardNames } from './keyspaces.js';
import { renderServices } from './services.js';
import {
  byteText, clockFormat, counted, durationText, latencyText, minuteFormat, nodeText, plain, shortened,
  shortenedInMiddle, whole, withVisibleBlanks,
} from './text.js';

/** @typedef {import('./history.js').NodeFacts} NodeFacts */
/** @typedef {import('./history.js').Sample} Sample */

const POLL_INTERVAL_MS = 1_000;
const POLL_PAUSE_MIN_MS = 250;
const REQUEST_TIMEOUT_MS = 6_000;
const STALE_AFTER_MS = 5_000;
const EXPLAIN_DELAY_MS = 150;
const EXPLAIN_INTERVAL_MS = 5_000;
const BUSIEST_INTERVAL_MS = 5_000;
const BUSIEST_MAX = 5;
const GROUPS_NAMED_MAX = 10;

const HISTORY_INTERVAL_MS = 3_000;
// Earlier samples change too: when those of a node arrive late, and when shards are merged.
const HISTORY_RELOAD_MS = 30_000;

const HEAT_STEPS = 64;
const HEAT_STOPS = 7;
const HEAT_ROW_MIN_PX = 7;
const HEAT_AXIS_PX = 20;
const BRIEF_KEY_MAX = 18;
// The letters of a leader's name that fit into a cell.
const LARGE_CELL_NAME_MAX = 13;
const MEDIUM_CELL_NAME_MAX = 3;

const MIB = 1024 * 1024;

// The strip uses the largest cells with which it does not exceed its height. Small cells are just large
// enough for touch screens.
const CELLS = [
  { size: 'large', width: 148, height: 74, gap: 4, stripHeight: 480 },
  { size: 'medium', width: 72, height: 40, gap: 3, stripHeight: 480 },
  { size: 'small', width: 22, height: 22, gap: 2, stripHeight: 560 },
];

// The units of load. `ceiling` returns the load with the strongest colour, `ticks` are the divisors of it
// that the legend shows.
const MEASURES = new Map([
  ['operations', {
    text: (load) => `${whole(load)}\u00a0ops/s`,
    tick: whole,
    unit: 'ops/s',
    ceiling: decimalCeiling,
    ticks: [100, 10, 1],
  }],
  ['bytes', {
    text: (load) => `${byteText(load)}/s`,
    tick: byteText,
    unit: 'per second',
    ceiling: binaryCeiling,
    ticks: [128, 8, 1],
  }],
]);

const REFUSES_PUTS = 'refuses puts';
const NO_ANSWER = 'no answer';
const HEALTHS = new Set(['up', 'slow', 'wrong-clock', 'suspect', 'dead', REFUSES_PUTS]);

// What the administrative states and the roles of nodes mean.
const DUTIES = new Map([['serve', ''], ['drain', 'drained: leads nothing'], ['leave', 'leaving: gives up replicas']]);
const ROLES = new Map([['both', 'shards and placement'], ['data', 'shards only'], ['placement', 'placement only']]);

// The kinds of replicas, by their number in the overview.
const [VOTER, LEARNER, READ_REPLICA] = [0, 1, 2];
const REPLICA_KINDS = new Map([[VOTER, 'voter'], [LEARNER, 'learner'], [READ_REPLICA, 'read replica']]);

const EMPTY_SHARE = { replicas: 0, readReplicas: 0, leaders: 0, operations: 0, bytes: 0 };

const page = {
  snapshot: null,
  sums: null,
  advancedAt: 0,
  failure: null,
  // The nodes and the groups without a majority, if there are such groups.
  outage: null,
  stateShown: null,
  selected: selectedByAddress(),
  explanation: null,
  markedNode: null,
  measure: 'operations',
  history: null,
  historyReloadedAt: -Infinity,
  // The period that the user has chosen; null: the shortest one with all samples.
  minutes: null,
  period: null,
  heat: null,
  palette: null,
  cell: CELLS[0],
  columns: 1,
  part: 0,
  revealPending: true,
  focusedShard: null,
  hoveredShard: null,
  heatCursor: null,
  heatRows: 0,
  busiest: [],
  busiestAt: -Infinity,
  renderPending: false,
};

// ---------------------------------------------------------------- words

// What people read for the goals of placement.
const GOALS = new Map([
  ['order', 'requested'],
  ['relieve', 'move leader'],
  ['reduce', 'remove surplus'],
  ['vacate', 'empty node'],
  ['part', 'split by rule'],
  ['obey', 'follow rule'],
  ['prefer', 'preferred leader'],
]);

function goal({ aim }) {
  return GOALS.get(aim) ?? plain(aim);
}

// The common prefix of all keys except the empty one, if the keys are too long to be shown completely.
function sharedPrefixOf(shards) {
  const starts = shards.map((shard) => shard.start).filter((start) => start !== '');
  if (starts.length < 2 || starts.every((start) => start.length <= BRIEF_KEY_MAX)) return '';
  let length = Math.min(...starts.map((start) => start.length)) - 1;
  for (const start of starts) {
    while (!start.startsWith(starts[0].slice(0, length))) length -= 1;
  }
  // Do not cut an escaped byte.
  return starts[0].slice(0, Math.max(0, length)).replace(/\\(x[0-9a-f]?)?$/, '');
}

// A short form without the common prefix.
function briefStartText(start) {
  const { sharedPrefix } = page.snapshot;
  if (start === '' || sharedPrefix === '') return startText(start);
  return `…${keyText(start.slice(sharedPrefix.length))}`;
}

/**
 * The keyspace of a shard, or else its first key. The key at the end of a keyspace, such as `users0`, would confuse.
 * @param {{id: number, name: string | null, start: string}} shard
 */
function briefName(shard) {
  const before = page.snapshot.keyspaces.find(({ shards }) => {
    return page.snapshot.places.get(shards.at(-1)) === page.snapshot.places.get(shard.id) - 1;
  });
  return shard.name ?? (before ? `after ${plain(before.name)}` : briefStartText(shard.start));
}

function startText(start) {
  return start === '' ? 'first key' : keyText(start);
}

function endText(end) {
  return end === null ? 'last key' : keyText(end);
}

/** @param {string} key The node has escaped all bytes that are not visible, except blanks. */
function keyText(key) {
  return withVisibleBlanks(plain(key));
}

/** @param {number} id */
function nodeNameText(id) {
  // A page that was opened during an outage has no snapshot.
  const nodes = page.snapshot ? [...page.snapshot.nodes.values()] : page.outage?.nodes;
  if (!nodes) return `ID ${nodeText(id)}`;

  const node = nodes.find((other) => other.id === id);
  if (!node) return `${nodeText(id)} (not a member)`;
  const isMeantToo = (other) => other.id !== id && [other.name, nodeText(other.id)].includes(node.name);
  const isAmbiguous = nodes.some(isMeantToo);
  return isAmbiguous ? `${plain(node.name)} (ID ${nodeText(id)})` : plain(node.name);
}

/**
 * What small cells show for each node that can lead: the number at the end of its name, or else the first letters.
 * `null` if neither tells these nodes apart.
 * @param {{id: number, name: string}[]} nodes
 * @param {{replicas: {node: number, kind: unknown}[]}[]} shards
 * @returns {Map<number, string> | null}
 */
function briefNodeNames(nodes, shards) {
  const voters = shards.flatMap((shard) => shard.replicas).filter((replica) => replica.kind === VOTER);
  const ids = new Set(voters.map((replica) => replica.node));
  const candidates = nodes.filter((node) => ids.has(node.id));

  for (const part of [/\d{1,3}$/, /^.{1,2}/u]) {
    const names = candidates.map((node) => node.name.match(part)?.[0] ?? '');
    const areDistinct = !names.includes('') && new Set(names).size === names.length;
    if (areDistinct) return new Map(candidates.map((node, place) => [node.id, plain(names[place])]));
  }
  return null;
}

function measure() {
  return MEASURES.get(page.measure);
}

function loadOf(shard) {
  return page.measure === 'operations' ? shard.operations : shard.loadBytes;
}

// ---------------------------------------------------------------- loading

class ServerError extends Error {
  constructor(answer, status) {
    super(plain(answer.error ?? `status ${status}`).replace(/\.$/, ''));
    this.outage = answer.outage;
  }
}

async function request(address) {
  const signal = AbortSignal.timeout(REQUEST_TIMEOUT_MS);
  const response = await fetch(address, { cache: 'no-store', signal });
  const answer = await response.json();
  if (!response.ok) throw new ServerError(answer, response.status);
  return answer;
}

async function poll() {
  const began = performance.now();
  try {
    accept(await request('state.json'));
    page.failure = null;
  } catch (error) {
    page.failure = failureText(error);
    page.outage = error.outage ?? null;
  }
  try {
    if (document.hidden) page.renderPending = true;
    else render();
  } finally {
    const taken = performance.now() - began;
    setTimeout(poll, Math.max(POLL_PAUSE_MIN_MS, POLL_INTERVAL_MS - taken));
  }
}

function failureText(error) {
  if (error instanceof ServerError) return `This node cannot reach placement: ${error.message}`;
  if (error.name === 'TimeoutError') return 'This node did not respond in time';
  if (error instanceof SyntaxError) return 'This node sent an invalid response';
  return 'This node does not respond';
}

function accept(answer) {
  const snapshot = snapshotOf(answer);
  if (snapshot.at !== page.snapshot?.at) page.advancedAt = performance.now();
  page.snapshot = snapshot;
  page.outage = answer.outage ?? null;
  page.sums = sumsOf(snapshot.shards, page.sums);
}

// The load and size of all shards. A new shard reports about a second after its split. Until then its keys are in no
// report, and the earlier sums are kept. They are not kept for long, since a shard without a leader does not report.
function sumsOf(shards, earlier) {
  const isComplete = shards.every((shard) => shard.hasReported);
  const completeAt = isComplete ? performance.now() : earlier?.completeAt ?? -Infinity;
  if (!isComplete && performance.now() - completeAt < STALE_AFTER_MS) return earlier;
  const sum = (valueOf) => shards.reduce((total, shard) => total + valueOf(shard), 0);
  return {
    completeAt,
    operations: sum((shard) => shard.operations),
    loadBytes: sum((shard) => shard.loadBytes),
    keys: sum((shard) => shard.keys),
    bytes: sum((shard) => shard.bytes),
  };
}

function snapshotOf(answer) {
  const operators = new Map(answer.operators.map((operator) => [operator.shard, operator]));
  const names = shardNames(answer.keyspaces);
  const shards = answer.shards.map((shard) => shardOf(shard, answer, operators, names));
  const snapshot = {
    at: answer.at_ms,
    cluster: answer.cluster,
    answeredBy: answer.answered_by,
    placementLeader: answer.placement_leader,
    paused: answer.paused,
    policy: answer.policy,
    rules: answer.rules,
    events: answer.events,
    keyspaces: answer.keyspaces,
    engineAdvice: answer.engine_advice ?? null,
    nodes: new Map(answer.nodes.map((node) => [node.id, node])),
    briefNodeNames: briefNodeNames(answer.nodes, shards),
    shards,
    places: new Map(shards.map((shard, place) => [shard.id, place])),
    operators,
    copies: new Map((answer.copies ?? []).map((copy) => [copy.shard, copy])),
    sharedPrefix: sharedPrefixOf(shards.filter((shard) => shard.name === null)),
  };
  snapshot.shares = sharesOf(shards);
  return snapshot;
}

function shardOf(shard, answer, operators, names) {
  const replicas = shard.replicas.map(([id, node, lag, kind]) => ({ id, node, lag, kind }));
  const leader = replicas.find((replica) => replica.id === shard.leader) ?? null;
  const rule = answer.rules[shard.rule];
  const voters = replicas.filter((replica) => replica.kind === VOTER).length;
  const cost = shard.operations + shard.load_bytes / Math.max(1, answer.policy.operation_bytes);
  return {
    ...shard,
    name: names.get(shard.id) ?? null,
    replicas,
    leader,
    hasReported: shard.leader !== null,
    rule,
    voters,
    loadBytes: shard.load_bytes,
    hasTooFewReplicas: voters < rule.replicas,
    isHot: cost >= answer.policy.split_operations,
    operator: operators.get(shard.id) ?? null,
  };
}

// The replicas, leaders and load of each node. Read replicas are counted separately.
function sharesOf(shards) {
  const shares = new Map();
  const share = (node) => {
    if (!shares.has(node)) shares.set(node, { ...EMPTY_SHARE });
    return shares.get(node);
  };
  for (const shard of shards) {
    for (const { node, kind } of shard.replicas) share(node)[kind === READ_REPLICA ? 'readReplicas' : 'replicas'] += 1;
    if (shard.leader === null) continue;
    const led = share(shard.leader.node);
    led.leaders += 1;
    led.operations += shard.operations;
    led.bytes += shard.loadBytes;
  }
  return shares;
}

function selectedShard() {
  const place = page.snapshot.places.get(page.selected);
  return place === undefined ? null : page.snapshot.shards[place];
}

// ---------------------------------------------------------------- history

// The history does not depend on placement, so the graphs also work while the rest of the page has no data.
async function pollHistory() {
  try {
    if (!document.hidden) await loadHistory();
  } finally {
    setTimeout(pollHistory, HISTORY_INTERVAL_MS);
  }
}

async function loadHistory() {
  const isReload = performance.now() - page.historyReloadedAt >= HISTORY_RELOAD_MS;
  const afterMs = isReload ? 0 : page.history.end_ms;
  // The status of the page already says when this node does not respond.
  const answer = await request(`history.json?after_ms=${afterMs}`).catch(() => null);
  if (answer === null) return;
  if (isReload) page.historyReloadedAt = performance.now();
  page.history = extended(page.history, answer, afterMs);
  choosePeriod(page.minutes);
}

/** @param {number | null} minutes */
function choosePeriod(minutes) {
  const shown = minutes ?? fittingMinutes(page.history);
  page.minutes = minutes;
  page.period = periodOf(page.history, shown);
  for (const input of byId('periods').querySelectorAll('input')) input.checked = input.value === String(shown);
  render();
}

/**
 * The rows of the heat map in each slot of the period, and the highest load. They are computed again only after a change.
 * @returns {{columns: (number[] | null)[], most: number}}
 */
function heatColumns() {
  const { period, heatRows } = page;
  const layout = `${page.measure} ${heatRows} ${[...page.snapshot.places.keys()]}`;
  if (page.heat?.period === period && page.heat.layout === layout) return page.heat;
  const columns = (period?.slots ?? []).map((sample) => sample && rowsOf(sample));
  const most = Math.max(0, ...columns.map((rows) => Math.max(0, ...(rows ?? []))));
  page.heat = { period, layout, columns, most };
  return page.heat;
}

/**
 * A row shows its busiest shard, so that the colours match those of the strip.
 * @param {Sample} sample
 */
function rowsOf(sample) {
  const loads = loadsIn(sample, page.snapshot.shards, page.measure);
  const busiestOf = (_, row) => Math.max(0, ...loads.slice(firstOfRow(row), firstOfRow(row + 1)));
  return Array.from({ length: page.heatRows }, busiestOf);
}

// ---------------------------------------------------------------- colours

function readPalette() {
  const style = getComputedStyle(document.documentElement);
  const color = (name) => style.getPropertyValue(name).trim();
  const stops = Array.from({ length: HEAT_STOPS }, (_, stop) => channelsOf(color(`--heat-${stop}`)));
  const steps = Array.from({ length: HEAT_STEPS }, (_, step) => stepColor(stops, step / (HEAT_STEPS - 1)));
  page.palette = { steps, ink: color('--ink'), soft: color('--soft'), line: color('--line') };
}

function channelsOf(color) {
  return [1, 3, 5].map((at) => parseInt(color.slice(at, at + 2), 16));
}

function stepColor(stops, share) {
  const place = Math.min(share * (stops.length - 1), stops.length - 1.001);
  const left = Math.floor(place);
  const mixed = stops[left].map((channel, at) => {
    return Math.round(channel + (stops[left + 1][at] - channel) * (place - left));
  });
  // At this luminance black and white text have the same contrast, 4.5 to 1.
  const isLight = luminance(mixed) > 0.179;
  return { fill: `rgb(${mixed.join(' ')})`, ink: isLight ? '#000000' : '#ffffff' };
}

function luminance(channels) {
  const [red, green, blue] = channels.map((channel) => (channel / 255) ** 2.2);
  return 0.2126 * red + 0.7152 * green + 0.0722 * blue;
}

// The load with the strongest colour: a round number above all loads in the period, so that colours rarely
// change.
function topLoad() {
  const most = page.snapshot.shards.reduce((found, shard) => Math.max(found, loadOf(shard)), heatColumns().most);
  return measure().ceiling(most);
}

function decimalCeiling(load) {
  const least = Math.max(100, load);
  const power = 10 ** Math.floor(Math.log10(least));
  return power * [1, 2, 5, 10].find((factor) => factor * power >= least);
}

function binaryCeiling(load) {
  return 2 ** Math.ceil(Math.log2(Math.max(MIB, load)));
}

// Logarithmic, since loads differ by orders of magnitude. Nearly linear below a thousandth of the maximum.
function heatShare(load, top) {
  return Math.min(1, Math.log1p((1_000 * load) / top) / Math.log(1_001));
}

function heatStep(load, top) {
  return Math.round(heatShare(load, top) * (HEAT_STEPS - 1));
}

// ---------------------------------------------------------------- header

const totals = new KeyedList(byId('totals'), () => {
  const [name, value, more] = [element('dt'), element('dd'), element('dd', 'soft')];
  return { root: element('div', 'total', name, value, more), name, value, more };
});

function renderHeader() {
  const { snapshot } = page;
  setText(byId('cluster'), plain(snapshot.cluster));
  totals.update(totalsOf(snapshot), (total) => total.name, (entry, total) => {
    setText(entry.name, total.name);
    setText(entry.value, total.value);
    setText(entry.more, total.more);
    entry.root.toggleAttribute('data-amiss', total.amiss ?? false);
  });
}

function totalsOf(snapshot) {
  const { shards, nodes } = snapshot;
  const { operations, loadBytes, keys, bytes } = page.sums;
  const up = [...nodes.values()].filter((node) => node.health === 'up' && node.state !== NO_ANSWER).length;
  const full = [...nodes.values()].filter((node) => node.state === REFUSES_PUTS).length;
  const upText = up === nodes.size ? 'all up' : 'up';
  return [
    { name: 'Leader load', value: `${whole(operations)}\u00a0ops/s`, more: `${byteText(loadBytes)}/s, without reads at followers` },
    { name: 'Keys', value: whole(keys),
      more: `in ${counted(shards.length, 'shard', 'shards')}` },
    { name: 'Data', value: byteText(bytes), more: 'one copy of each shard' },
    { name: 'Nodes', value: `${up} of ${nodes.size}`,
      more: full > 0 ? `up, ${counted(full, 'refuses', 'refuse')} puts` : upText, amiss: up < nodes.size || full > 0 },
    { name: 'Placement', value: placementWord(snapshot), more: placementText(snapshot),
      amiss: placementWord(snapshot) !== 'running' },
  ];
}

function placementWord(snapshot) {
  return snapshot.paused ? 'paused' : 'running';
}

function placementText(snapshot) {
  return `leader ${nodeNameText(snapshot.placementLeader)}`;
}

function renderStatus() {
  const { kind, text } = statusOf();
  setAttribute(document.documentElement, 'data-state', kind);
  setText(byId('status-text'), text);
  // Screen readers announce a change of state, but not the growing age of old data.
  if (page.stateShown !== kind) setText(byId('announcement'), text);
  page.stateShown = kind;
}

function statusOf() {
  if (page.outage && !(page.snapshot && page.failure)) return { kind: 'lost', text: 'No majority' };
  if (!page.snapshot) {
    const waiting = { kind: 'waiting', text: 'Waiting for the first response of this node' };
    return page.failure ? { kind: 'lost', text: 'No data yet' } : waiting;
  }
  const at = clockFormat.format(page.snapshot.at);
  const age = performance.now() - page.advancedAt;
  if (!page.failure && age <= STALE_AFTER_MS) {
    return { kind: 'live', text: `Live, reported by ${nodeNameText(page.snapshot.answeredBy)} at ${at}` };
  }
  const why = page.failure ?? 'Placement has not sent an update';
  return { kind: 'old', text: `${why}. The data is ${durationText(age)} old (from ${at}).` };
}

function renderNotice() {
  const isLost = !page.snapshot && page.failure !== null && !page.outage;
  setHidden(byId('notice'), !isLost);
  setText(byId('notice-text'), `${page.failure ?? ''}.`);
}

const outageNodes = new KeyedList(byId('outage-nodes'), () => ({ root: element('li') }));

function renderOutage() {
  setHidden(byId('outage'), !page.outage);
  if (!page.outage) return;
  const { nodes, without_majority: groups } = page.outage;
  const silent = nodes.filter((node) => !node.answers).map((node) => plain(node.name)).join(', ');
  const more = groups.length > GROUPS_NAMED_MAX ? ` and ${groups.length - GROUPS_NAMED_MAX} more` : '';
  const lost = `${groups.slice(0, GROUPS_NAMED_MAX).join(', ')}${more}`;
  setText(byId('outage-text'), `This node gets no answer from ${silent}, which leaves ${lost} without a majority.`);
  outageNodes.update(nodes, (node) => node.id, ({ root }, node) => {
    setText(root, `${plain(node.name)} at ${plain(node.address)}: ${node.answers ? 'answers' : 'no answer'}`);
    root.toggleAttribute('data-amiss', !node.answers);
  });
}

// ---------------------------------------------------------------- nodes

const nodeList = new KeyedList(byId('nodes'), createNode);

function createNode(id) {
  const node = createNodeFields();
  node.sign.setAttribute('aria-hidden', 'true');
  node.meter.setAttribute('role', 'img');
  node.labelList = new KeyedList(node.labels, () => ({ root: element('bdi', 'chip') }));
  node.mark = element('button', 'mark-node', node.name, node.id);
  node.mark.type = 'button';
  node.mark.addEventListener('click', () => markNode(id));
  node.root = element('tr', '', ...nodeCells(node));
  node.root.setAttribute('role', 'row');
  return node;
}

function createNodeFields() {
  return {
    name: element('bdi'),
    id: element('span', 'soft'),
    address: element('bdi', 'key soft below'),
    leads: element('span', 'chip', 'placement leader'),
    sign: element('span', 'sign'),
    health: element('b'),
    duty: element('span', 'duty below'),
    role: element('span', 'below'),
    silent: element('span', 'soft below'),
    labels: element('span', 'labels'),
    meter: element('span', 'meter', element('span', 'fill'), element('span', 'limit')),
    disk: element('span', 'soft below'),
    diskParts: element('span', 'soft below'),
    processor: createNumber('Processor'),
    memory: createNumber('Memory'),
    version: createNumber('Version'),
    replicas: createNumber('Replicas'),
    leaders: createNumber('Leaders'),
    load: createNumber('Leader load'),
    sync: createNumber('Log sync'),
    roundTrip: createNumber('Round trip'),
  };
}

function nodeCells(node) {
  const health = element('span', 'health', node.sign, node.health);
  const title = element('span', 'title', node.mark, node.leads);
  const { processor, memory, replicas, leaders, load, sync, roundTrip, version } = node;
  const numbers = [processor, memory, replicas, leaders, load, sync, roundTrip, version];
  return [
    createTableCell('who', 'Node', title, element('span', 'where', node.address, node.labels)),
    createTableCell('state', 'State', health, node.duty, node.role, node.silent),
    createTableCell('disk', 'Disk', node.meter, node.disk, node.diskParts),
    ...numbers.map((number) => number.cell),
  ];
}

// Sets the role explicitly, because the layout for narrow windows is not a table.
function createTableCell(className, label, ...children) {
  const made = element('td', className, ...children);
  made.setAttribute('role', 'cell');
  made.dataset.label = label;
  return made;
}

function createNumber(label) {
  const [value, more] = [element('span'), element('span', 'soft below')];
  return { cell: createTableCell('number', label, value, more), value, more };
}

function markNode(id) {
  page.markedNode = page.markedNode === id ? null : id;
  render();
}

function renderNodes() {
  const { snapshot } = page;
  const nodes = [...snapshot.nodes.values()];
  nodeList.update(nodes, (node) => node.id, fillNode);
  setHidden(byId('nodes-empty'), nodes.length > 0);
  const { markedNode } = page;
  const help = 'Select a node to highlight its shards below.';
  const marked = markedNode === null ? help : `The shards of ${nodeNameText(markedNode)} are highlighted below.`;
  setText(byId('nodes-summary'), marked);
  renderEngineAdvice(snapshot.engineAdvice);
}

/** @param {string | null} advice */
function renderEngineAdvice(advice) {
  setHidden(byId('engine-advice'), advice === null);
  setText(byId('engine-advice'), advice === null ? '' : `${plain(advice)}.`);
}

function fillNode(entry, node) {
  const share = page.snapshot.shares.get(node.id) ?? EMPTY_SHARE;
  setText(entry.name, plain(node.name));
  setText(entry.id, node.name === nodeText(node.id) ? '' : nodeText(node.id));
  setAttribute(entry.mark, 'aria-pressed', String(page.markedNode === node.id));
  setText(entry.address, plain(node.address));
  setHidden(entry.leads, page.snapshot.placementLeader !== node.id);
  fillNodeState(entry, node);
  const labels = Object.entries(node.labels);
  entry.labelList.update(labels, ([name]) => name, (label, [name, value]) => {
    setText(label.root, `${plain(name)}=${plain(value)}`);
  });
  fillDisk(entry, node);
  fillProcess(entry, node, page.history?.nodes.find((facts) => facts.id === node.id));
  setText(entry.replicas.value, whole(share.replicas));
  const readReplicas = counted(share.readReplicas, 'read replica', 'read replicas');
  setText(entry.replicas.more, share.readReplicas === 0 ? '' : `+${readReplicas}`);
  setText(entry.leaders.value, whole(share.leaders));
  setText(entry.load.value, `${whole(share.operations)}\u00a0ops/s`);
  setText(entry.load.more, `${byteText(share.bytes)}/s`);
  setText(entry.sync.value, latencyText(node.sync_us));
  setText(entry.roundTrip.value, latencyText(node.round_trip_us));
}

/**
 * @param {ReturnType<typeof createNodeFields>} entry
 * @param {{processor_percent: number | null, silent_ms: number | null}} node
 * @param {NodeFacts | undefined} facts
 */
function fillProcess(entry, node, facts) {
  const percent = node.silent_ms >= STALE_AFTER_MS ? null : node.processor_percent;
  setText(entry.processor.value, percent === null ? '–' : `${percent}\u00a0%`);
  setText(entry.memory.value, facts?.memory_bytes ? byteText(facts.memory_bytes) : '–');
  setText(entry.version.value, plain(facts?.version ?? '–'));
  setText(entry.version.more, plain(facts?.engine ?? ''));
  setText(entry.diskParts, facts?.disk ? diskPartsText(facts.disk) : '');
}

/** @param {NonNullable<NodeFacts['disk']>} disk */
function diskPartsText({ engine, versions, log, reserve, other }) {
  const parts = Object.entries({ engine, versions, log, reserve, ...(other >= MIB ? { other } : {}) });
  return parts.map(([name, bytes]) => `${name}\u00a0${byteText(bytes)}`).join(', ');
}

function fillNodeState(entry, node) {
  const isUp = node.health === 'up';
  const word = node.state === REFUSES_PUTS || (isUp && node.state === NO_ANSWER) ? node.state : node.health;
  setAttribute(entry.sign, 'data-health', HEALTHS.has(word) ? word : 'unknown');
  setText(entry.health, plain(word));
  setText(entry.duty, DUTIES.get(node.duty) ?? plain(node.duty));
  setText(entry.role, node.silent_ms === null ? '' : ROLES.get(node.role) ?? plain(node.role));
  const isSilent = node.silent_ms === null || node.silent_ms >= STALE_AFTER_MS;
  setText(entry.silent, isUp || !isSilent ? '' : lastReportText(node.silent_ms));
}

function lastReportText(silent) {
  return silent === null ? 'does not report' : `last report ${durationText(silent)} ago`;
}

function fillDisk(entry, node) {
  const [fill, limit] = entry.meter.children;
  const isKnown = node.capacity_bytes > 0;
  const share = isKnown ? Math.min(1, node.used_bytes / node.capacity_bytes) : 0;
  const full = page.snapshot.policy.full_percent;
  const percent = Math.round(share * 100);
  const isFull = isKnown && share * 100 >= full;
  setStyle(fill, 'inline-size', `${(share * 100).toFixed(1)}%`);
  setStyle(limit, 'inset-inline-start', `${full}%`);
  setAttribute(entry.meter, 'data-full', isFull ? '' : null);
  setAttribute(entry.meter, 'aria-label', isKnown ? `${percent} % of the disk is used` : 'disk usage unknown');
  const used = isKnown ? `${byteText(node.used_bytes)} of ${byteText(node.capacity_bytes)}` : 'unknown';
  setText(entry.disk, isFull ? `${used}, above the limit of ${full}\u00a0%` : used);
}

// ---------------------------------------------------------------- operators

const operatorList = new KeyedList(byId('operators'), createOperator);

function createOperator(shard) {
  const operator = {
    shard: element('button', 'shard-link', `s${shard}`),
    action: element('bdi', 'strong'),
    reason: element('bdi'),
    step: element('span', 'soft'),
    time: element('span', 'soft'),
  };
  operator.shard.type = 'button';
  operator.shard.addEventListener('click', () => selectAndShow(shard));
  operator.root = element('li', 'operator',
    element('p', '', operator.shard, ' ', operator.action),
    element('p', 'reason', operator.reason),
    element('p', '', operator.step),
    element('p', '', operator.time));
  return operator;
}

function renderOperators() {
  const operators = [...page.snapshot.operators.values()];
  operatorList.update(operators, (operator) => operator.shard, fillOperator);
  setText(byId('operators-summary'), operators.length === 0 ? '' : whole(operators.length));
  setHidden(byId('operators-empty'), operators.length > 0);
  const paused = 'No operators in progress. Placement is paused; resume it to plan changes.';
  setText(byId('operators-empty'), page.snapshot.paused ? paused : 'No operators in progress.');
}

function fillOperator(entry, operator) {
  setText(entry.action, plain(operator.action));
  setText(entry.reason, `${goal(operator)}: ${plain(operator.reason)}`);
  setText(entry.step, stepText(operator));
  setText(entry.time, operatorTimeText(operator));
}

function stepText(operator) {
  if (operator.progress === 'done') return 'Done';
  if (operator.progress === 'stale') return 'Outdated because the shard has changed; will be cancelled';
  return `Step: ${plain(operator.step)}${copyText(operator)}`;
}

/**
 * @param {{shard: number, bytes: number}} operator
 * @returns {string}
 */
function copyText(operator) {
  const copy = page.snapshot.copies.get(operator.shard);
  if (copy === undefined) return operator.bytes > 0 ? `, ${byteText(operator.bytes)} to copy` : '';
  const left = copy.time_left_ms === null ? '' : `, ${durationText(copy.time_left_ms)} left`;
  return `, copied ${byteText(copy.sent_bytes)} of ${byteText(copy.total_bytes)}${left}`;
}

function operatorTimeText(operator) {
  const left = operator.expires_ms - page.snapshot.at;
  return left > 0 ? `expires in ${durationText(left)}` : 'has expired';
}

// ---------------------------------------------------------------- the strip of shards

const strip = new KeyedList(byId('strip'), createCell);

function createCell(id) {
  const texts = ['id', 'from', 'size', 'leader', 'load'].map((name) => [name, element('span', name)]);
  const bar = element('i', 'bar');
  const root = element('div', 'cell', ...texts.map(([, made]) => made), bar, element('i', 'cut'));
  root.id = `shard-${id}`;
  root.setAttribute('role', 'option');
  root.addEventListener('click', () => select(id));
  root.addEventListener('focus', () => focusCell(id));
  root.addEventListener('pointerenter', () => hoverShard(id));
  root.addEventListener('pointerleave', () => hoverShard(null));
  return { root, bar, step: -1, palette: null, ...Object.fromEntries(texts) };
}

function focusCell(id) {
  page.focusedShard = id;
  renderTabStop();
  renderShardLine();
}

function hoverShard(id) {
  page.hoveredShard = id;
  renderShardLine();
}

function renderShards() {
  const { shards } = page.snapshot;
  chooseCell(shards.length);
  if (page.revealPending) revealSelected();
  const visible = visibleShards();
  const top = topLoad();
  const { size } = page.cell;
  strip.update(visible, (shard) => shard.id, (entry, shard) => fillCell(entry, shard, size, top));
  setText(byId('strip-help'), stripHelp(visible.length));
  renderTabStop();
  setHidden(byId('shards-empty'), shards.length > 0);
  setText(byId('shards-summary'), `${whole(shards.length)}, in key order`);
  renderPager(visible, top);
  renderBusiest();
  renderShardLine();
}

function stripHelp(length) {
  const help = 'Use the arrow keys to select a shard; its details are shown below.';
  if (partCount() === 1) return help;
  return `${help} The list shows ${whole(length)} shards at a time; the arrow keys continue with the next ones.`;
}

function chooseCell(count) {
  const width = byId('strip').clientWidth;
  const columnsOf = (cell) => Math.max(1, Math.floor((width + cell.gap) / (cell.width + cell.gap)));
  const fits = (cell) => Math.ceil(count / columnsOf(cell)) * (cell.height + cell.gap) <= cell.stripHeight;
  page.cell = CELLS.find(fits) ?? CELLS.at(-1);
  const most = page.cell.size === 'small' ? Infinity : Math.max(1, count);
  page.columns = Math.min(columnsOf(page.cell), most);
  styleStrip(byId('strip'));
}

function styleStrip(node) {
  const { size, height, gap } = page.cell;
  setAttribute(node, 'data-size', size);
  setStyle(node, '--columns', String(page.columns));
  setStyle(node, '--cell-height', `${height}px`);
  setStyle(node, '--cell-gap', `${gap}px`);
  // Keep the height for the last part, which has fewer shards.
  const least = partCount() > 1 ? rowsOfPart() * (height + gap) : 0;
  setStyle(node, 'min-block-size', `${least}px`);
}

function revealSelected() {
  const place = page.snapshot.places.get(page.selected);
  if (place !== undefined) page.part = Math.floor(place / shardsOfPart());
  page.revealPending = false;
}

function rowsOfPart() {
  return Math.floor(page.cell.stripHeight / (page.cell.height + page.cell.gap));
}

function shardsOfPart() {
  return rowsOfPart() * page.columns;
}

function partCount() {
  return Math.max(1, Math.ceil(page.snapshot.shards.length / shardsOfPart()));
}

function visibleShards() {
  page.part = Math.min(page.part, partCount() - 1);
  const from = page.part * shardsOfPart();
  return page.snapshot.shards.slice(from, from + shardsOfPart());
}

function fillCell(entry, shard, size, top) {
  const leader = shard.leader;
  const step = heatStep(loadOf(shard), top);
  if (entry.step !== step || entry.palette !== page.palette) paintCell(entry, step);
  setText(entry.leader, leaderText(leader, size));
  if (size !== 'small') {
    setText(entry.id, `s${shard.id}`);
    setText(entry.size, byteText(shard.bytes));
  }
  if (size === 'large') {
    setText(entry.from, briefName(shard));
    setText(entry.load, measure().text(loadOf(shard)));
  }
  const filled = Math.min(1, shard.bytes / page.snapshot.policy.split_bytes);
  setStyle(entry.bar, 'inline-size', `${Math.round(filled * 100)}%`);
  const { root } = entry;
  root.toggleAttribute('data-under-way', shard.operator !== null);
  root.toggleAttribute('data-thin', shard.hasTooFewReplicas);
  root.toggleAttribute('data-hot', shard.isHot);
  root.toggleAttribute('data-led', leader !== null);
  root.toggleAttribute('data-faint', !isOnMarkedNode(shard));
  setAttribute(root, 'aria-selected', String(shard.id === page.selected));
  setAttribute(root, 'aria-label', shardText(shard));
}

function paintCell(entry, step) {
  const { fill, ink } = page.palette.steps[step];
  entry.root.style.backgroundColor = fill;
  entry.root.style.color = ink;
  entry.step = step;
  entry.palette = page.palette;
}

/** @param {{node: number} | null} leader @param {string} size */
function leaderText(leader, size) {
  if (leader === null) return size === 'large' ? 'no leader' : '?';
  if (size === 'large') return shortenedInMiddle(nodeNameText(leader.node), LARGE_CELL_NAME_MAX);

  const { nodes, briefNodeNames: briefNames } = page.snapshot;
  const name = plain(nodes.get(leader.node)?.name ?? '?');
  if (size === 'medium' && (name.length <= MEDIUM_CELL_NAME_MAX || briefNames === null)) return name;
  return briefNames === null ? String(leader.node) : briefNames.get(leader.node) ?? '?';
}

function isOnMarkedNode(shard) {
  return page.markedNode === null || shard.replicas.some((replica) => replica.node === page.markedNode);
}

function shardText(shard) {
  const leader = shard.leader === null ? 'no leader known' : `leader ${nodeNameText(shard.leader.node)}`;
  const range = `${shortened(startText(shard.start), 40)} to ${shortened(endText(shard.end), 40)}`;
  const load = measure().text(loadOf(shard));
  return [`s${shard.id}`, shard.name ?? range, byteText(shard.bytes), leader, load, ...signTexts(shard)].join(', ');
}

function signTexts(shard) {
  const signs = [
    [shard.operator !== null, 'operator in progress'],
    [shard.hasTooFewReplicas, `${shard.voters} of ${shard.rule.replicas} replicas`],
    [shard.isHot, 'load high enough for a split'],
  ];
  return signs.filter(([holds]) => holds).map(([, text]) => text);
}

// Only one cell is in the tab order; the arrow keys reach the others.
function renderTabStop() {
  const { entries } = strip;
  const first = entries.keys().next().value;
  const wanted = [page.selected, page.focusedShard].find((id) => entries.has(id)) ?? first;
  for (const [id, entry] of entries) {
    const index = id === wanted ? 0 : -1;
    if (entry.root.tabIndex !== index) entry.root.tabIndex = index;
  }
}

function renderShardLine() {
  const id = page.hoveredShard ?? page.selected ?? page.focusedShard;
  const place = page.snapshot?.places.get(id);
  const help = 'Point to a shard, or select one with the arrow keys.';
  setText(byId('shard-line'), place === undefined ? help : shardText(page.snapshot.shards[place]));
}

function stripKey(event) {
  if (event.key === 'Escape') return select(null);
  const { shards, places } = page.snapshot;
  const here = places.get(page.focusedShard);
  const there = here === undefined ? undefined : placeAfterKey(event.key, here);
  if (there === undefined) return;
  event.preventDefault();
  const shard = shards[Math.max(0, Math.min(shards.length - 1, there))];
  select(shard.id);
  strip.entries.get(shard.id)?.root.focus();
}

function placeAfterKey(key, here) {
  switch (key) {
    case 'ArrowRight': return here + 1;
    case 'ArrowLeft': return here - 1;
    case 'ArrowDown': return here + page.columns;
    case 'ArrowUp': return here - page.columns;
    case 'PageDown': return here + shardsOfPart();
    case 'PageUp': return here - shardsOfPart();
    case 'Home': return 0;
    case 'End': return page.snapshot.shards.length - 1;
    case 'Enter': case ' ': return here;
    default: return undefined;
  }
}

function turnTo(number) {
  page.part = Math.max(0, Math.min(partCount() - 1, number));
  render();
}

function renderPager(visible, top) {
  const count = partCount();
  setHidden(byId('pager'), count === 1);
  if (count === 1) return;
  const first = page.part * shardsOfPart();
  const [from, to] = [whole(first + 1), whole(first + visible.length)];
  setText(byId('pager-text'), `${from} to ${to} of ${whole(page.snapshot.shards.length)}`);
  byId('pager-back').disabled = page.part === 0;
  byId('pager-on').disabled = page.part === count - 1;
  drawOverview(first, visible.length, top);
}

// All shards in one line. Shards that share a point are shown by the busiest one. A frame marks the visible
// part.
function drawOverview(first, length, top) {
  const { context, width, height } = prepareCanvas(byId('overview'), byId('overview').clientWidth, 28);
  const { shards } = page.snapshot;
  const points = Math.min(shards.length, Math.floor(width / 3));
  const loads = new Float64Array(points);
  shards.forEach((shard, place) => {
    const point = Math.floor((place * points) / shards.length);
    loads[point] = Math.max(loads[point], loadOf(shard));
  });
  loads.forEach((load, point) => {
    context.fillStyle = page.palette.steps[heatStep(load, top)].fill;
    context.fillRect((point * width) / points, 4, width / points + 0.5, height - 8);
  });
  context.strokeStyle = page.palette.ink;
  context.lineWidth = 2;
  const shown = Math.max(4, (length * width) / shards.length - 2);
  context.strokeRect((first * width) / shards.length + 1, 1, shown, height - 2);
}

function overviewClick(event) {
  const box = byId('overview').getBoundingClientRect();
  const place = Math.floor(((event.clientX - box.left) / box.width) * page.snapshot.shards.length);
  turnTo(Math.floor(place / shardsOfPart()));
}

const busiest = new KeyedList(byId('busiest'), () => {
  const [id, load] = [element('b'), element('span')];
  const root = element('button', 'busy', id, ' ', load);
  root.type = 'button';
  root.addEventListener('click', () => selectAndShow(Number(root.dataset.shard)));
  return { root, id, load };
});

// With few shards, the busiest ones are easy to see in the strip.
function renderBusiest() {
  const { shards } = page.snapshot;
  chooseBusiest(shards);
  setHidden(byId('busiest'), shards.length <= BUSIEST_MAX || page.busiest.length === 0);
  busiest.update(page.busiest, keyOfPlace, fillBusy);
}

// Keep the order for some seconds, so that a click does not hit another shard.
function chooseBusiest(shards) {
  if (performance.now() - page.busiestAt < BUSIEST_INTERVAL_MS) return;
  page.busiestAt = performance.now();
  const sorted = shards.filter((shard) => loadOf(shard) > 0).sort((one, other) => loadOf(other) - loadOf(one));
  page.busiest = sorted.slice(0, BUSIEST_MAX).map((shard) => shard.id);
}

function fillBusy(entry, id) {
  const shard = page.snapshot.shards[page.snapshot.places.get(id)];
  setText(entry.id, `s${id}`);
  setText(entry.load, shard ? measure().text(loadOf(shard)) : 'removed');
  setAttribute(entry.root, 'data-shard', String(id));
}

// ---------------------------------------------------------------- selection and details

function selectedByAddress() {
  const found = /^#s(\d{1,20})$/.exec(location.hash);
  return found ? Number(found[1]) : null;
}

function select(id) {
  if (page.selected !== id) page.explanation = null;
  page.selected = id;
  if (id !== null) page.focusedShard = id;
  page.revealPending = true;
  history.replaceState(null, '', id === null ? location.pathname : `#s${id}`);
  renderIfReady();
  explainLater(EXPLAIN_DELAY_MS);
}

// For links outside the strip, from where the details may not be visible.
function selectAndShow(id) {
  select(id);
  byId('details-title').closest('section').scrollIntoView({ block: 'nearest' });
}

let explainTimer = 0;

function explainLater(delay) {
  clearTimeout(explainTimer);
  explainTimer = setTimeout(explain, delay);
}

async function explain() {
  const shard = page.selected;
  if (shard === null) return;
  let explanation;
  try {
    explanation = await request(`explain.json?shard=${shard}`);
  } catch (error) {
    explanation = { shard, failure: error instanceof ServerError ? error.message : failureText(error) };
  }
  if (page.selected !== shard) return;
  page.explanation = explanation;
  explainLater(EXPLAIN_INTERVAL_MS);
  if (page.snapshot && !document.hidden) renderDetails();
}

const FACTS = [
  ['From', 'key', (shard) => startText(wholeRange(shard).start)],
  ['To', 'key', (shard) => endText(wholeRange(shard).end)],
  ['Leader', '', (shard) => leadText(shard)],
  ['Load', '', (shard) => `${whole(shard.operations)}\u00a0ops/s, ${byteText(shard.loadBytes)}/s`],
  ['Size', '', (shard) => `${byteText(shard.bytes)} of at most ${byteText(page.snapshot.policy.split_bytes)}`],
  ['Keys', '', (shard) => whole(shard.keys)],
  ['Epoch', '', (shard) => plain(shard.epoch)],
  ['State', '', (shard) => stateText(shard)],
];

// Only the explanation contains long keys completely.
function wholeRange(shard) {
  return page.explanation?.start === undefined ? shard : page.explanation;
}

const factList = new KeyedList(byId('details-facts'), (name) => {
  const value = element('dd');
  return { root: element('div', 'fact', element('dt', '', name), value), value };
});

const replicaList = new KeyedList(byId('details-replicas'), () => {
  const [sign, who, state] = [element('span', 'sign'), element('bdi'), element('span', 'soft')];
  sign.setAttribute('aria-hidden', 'true');
  return { root: element('li', 'replica', sign, who, state), sign, who, state };
});

const findingList = new KeyedList(byId('details-findings'), () => {
  const [sign, aim, text] = [element('span', 'sign'), element('bdi', 'strong'), element('bdi')];
  sign.setAttribute('aria-hidden', 'true');
  return { root: element('li', 'finding', sign, element('p', '', aim, ' ', text)), sign, aim, text };
});

const ruleList = new KeyedList(byId('rule-list'), () => ({ root: element('li', 'rule') }));

function renderDetails() {
  const shard = selectedShard();
  setText(byId('details-title'), page.selected === null ? 'Shard' : `Shard s${page.selected}`);
  setText(byId('details-summary'), shard?.name ?? '');
  setHidden(byId('details-close'), page.selected === null);
  setHidden(byId('details'), shard === null);
  setHidden(byId('details-empty'), shard !== null);
  const nothing = 'Select a shard to see its replicas and planned changes.';
  const gone = `Shard s${page.selected} does not exist or has not been reported yet.`;
  setText(byId('details-empty'), page.selected === null ? nothing : gone);
  setHidden(byId('rules'), page.selected !== null);
  ruleList.update(page.snapshot.rules, keyOfPlace, (entry, rule) => setText(entry.root, ruleText(rule)));
  if (shard) fillDetails(shard);
}

function fillDetails(shard) {
  factList.update(FACTS, ([name]) => name, (entry, [, className, textOf]) => {
    setAttribute(entry.value, 'class', className);
    setText(entry.value, textOf(shard));
  });
  replicaList.update(shard.replicas, (replica) => replica.id, (entry, replica) => {
    fillReplica(entry, replica, shard);
  });
  setText(byId('details-rule'), ruleText(shard.rule));
  renderFindings();
}

function leadText(shard) {
  if (shard.leader === null) return 'unknown';
  return `${nodeNameText(shard.leader.node)} for ${durationText(shard.led_s * 1_000)}`;
}

function stateText(shard) {
  const busy = shard.busy_s > 0 ? [`busy for ${durationText(shard.busy_s * 1_000)}`] : [];
  const quiet = shard.quiet_s > 0 ? [`small and idle for ${durationText(shard.quiet_s * 1_000)}`] : [];
  const texts = [...signTexts(shard), ...busy, ...quiet, ...neighbourTexts(shard)];
  return texts.length === 0 ? 'normal' : texts.join('; ');
}

// Ranges may have gaps or overlap for a while, because reports arrive at different times.
function neighbourTexts(shard) {
  const next = page.snapshot.shards[page.snapshot.places.get(shard.id) + 1];
  const nextStart = next ? next.start : null;
  return nextStart === shard.end ? [] : ['its range does not join the next one yet: a report is late'];
}

function fillReplica(entry, replica, shard) {
  const health = page.snapshot.nodes.get(replica.node)?.health ?? 'dead';
  setAttribute(entry.sign, 'data-health', HEALTHS.has(health) ? health : 'unknown');
  setText(entry.who, `r${replica.id} on ${nodeNameText(replica.node)}`);
  setText(entry.state, replicaText(replica, shard, health));
}

function replicaText(replica, shard, health) {
  const role = replica === shard.leader ? 'leader' : REPLICA_KINDS.get(replica.kind);
  const texts = [role, lagText(replica.lag)];
  if (health !== 'up') texts.push(`node ${plain(health)}`);
  return texts.join(', ');
}

function lagText(lag) {
  if (lag === null) return 'lag unknown';
  return lag === 0 ? 'up to date' : `${counted(lag, 'entry', 'entries')} behind`;
}

function ruleText(rule) {
  const labels = (list, join) => list.map(plain).join(join);
  const texts = [`${counted(rule.replicas, 'replica', 'replicas')} spread over ${plain(rule.spread)}`];
  if (rule.required.length > 0) texts.push(`on nodes with ${labels(rule.required, ' and ')}`);
  if (rule.forbidden.length > 0) texts.push(`not on nodes with ${labels(rule.forbidden, ' or ')}`);
  const preferred = labels(rule.preferred_leaders, ' or ');
  if (preferred !== '') texts.push(`leader on nodes with ${preferred} if possible`);
  const own = `Keys with the prefix ${keyText(rule.prefix)}`;
  const keys = rule.prefix === '' ? 'All other keys' : own;
  const readReplicas = rule.read_replicas.map(readReplicasText);
  return `${keys}: ${[texts.join(', '), ...readReplicas].join('; ')}.`;
}

/** @param {string} wanted A number or `all`, and a label, such as `2:region=eu`. */
function readReplicasText(wanted) {
  const colon = wanted.indexOf(':');
  const [count, label] = [wanted.slice(0, colon), plain(wanted.slice(colon + 1))];
  if (count === 'all') return `a read replica on each node with ${label}`;
  return `${counted(Number(count), 'read replica', 'read replicas')} on nodes with ${label}`;
}

function renderFindings() {
  const findings = page.explanation?.findings ?? [];
  const open = findings.filter((finding) => finding.state !== 'in_order');
  findingList.update(open, keyOfPlace, (entry, finding) => {
    const state = finding.state === 'planned' ? 'planned' : 'held';
    setAttribute(entry.sign, 'data-finding', state);
    setText(entry.aim, goal(finding));
    setText(entry.text, `${state === 'held' ? 'on hold' : state}: ${plain(finding.text)}`);
  });
  setText(byId('details-explain'), explainText(findings));
}

function explainText(findings) {
  if (!page.explanation) return 'Loading…';
  if (page.explanation.failure) return `No explanation available: ${page.explanation.failure}.`;
  const inOrder = findings.filter((finding) => finding.state === 'in_order');
  const settled = inOrder.map(goal);
  return settled.length === 0 ? '' : `No changes needed for: ${settled.join(', ')}.`;
}

// ---------------------------------------------------------------- the heat map

function prepareCanvas(canvas, width, height) {
  const ratio = window.devicePixelRatio;
  const [across, down] = [Math.round(width * ratio), Math.round(height * ratio)];
  if (canvas.width !== across) canvas.width = across;
  if (canvas.height !== down) canvas.height = down;
  setStyle(canvas, 'block-size', `${height}px`);
  const context = canvas.getContext('2d');
  context.setTransform(ratio, 0, 0, ratio, 0, 0);
  context.clearRect(0, 0, width, height);
  return { context, width, height };
}

// The position of the heat map in its canvas, and the size of its rows.
function heatFrame() {
  const box = byId('heat-frame');
  const labels = Math.min(180, Math.max(84, box.clientWidth * 0.16));
  const height = box.clientHeight - HEAT_AXIS_PX;
  const count = Math.min(page.snapshot.shards.length, Math.floor(height / HEAT_ROW_MIN_PX));
  return { left: labels, width: box.clientWidth - labels, height, count, rowHeight: height / count };
}

// A few shards need less room than many.
function sizeHeat() {
  const height = Math.min(300, Math.max(80, 20 * page.snapshot.shards.length));
  setStyle(byId('heat-frame'), 'block-size', `${height + HEAT_AXIS_PX}px`);
  page.heatRows = heatFrame().count;
}

function slotCount() {
  return page.period?.slots.length ?? 1;
}

function renderHeat() {
  const frame = heatFrame();
  const canvas = byId('heat');
  const { context } = prepareCanvas(canvas, byId('heat-frame').clientWidth, byId('heat-frame').clientHeight);
  if (frame.count > 0) {
    drawHeat(context, frame);
    drawHeatKeys(context, frame);
    drawHeatCursor(context, frame);
  }
  drawHeatTimes(context, frame);
  setText(byId('heat-summary'), heatSummary(frame));
  renderHeatLine();
}

function heatSummary(frame) {
  const { length } = page.snapshot.shards;
  if (frame.count === length) return 'Each row is one shard.';
  return `Each row combines up to ${whole(Math.ceil(length / frame.count))} shards and shows the busiest one.`;
}

function drawHeat(context, frame) {
  const top = topLoad();
  const gap = frame.rowHeight >= 6 ? 1 : 0;
  const width = frame.width / slotCount();
  heatColumns().columns.forEach((rows, slot) => rows?.forEach((load, row) => {
    context.fillStyle = page.palette.steps[heatStep(load, top)].fill;
    context.fillRect(frame.left + slot * width, row * frame.rowHeight, width + 1, frame.rowHeight - gap);
  }));
  context.strokeStyle = page.palette.line;
  context.lineWidth = 1;
  context.strokeRect(frame.left + 0.5, 0.5, frame.width - 1, frame.height - 1);
}

function drawHeatKeys(context, frame) {
  context.font = '11px ui-monospace, monospace';
  context.fillStyle = page.palette.soft;
  context.textAlign = 'right';
  context.textBaseline = 'middle';
  const most = Math.floor((frame.left - 10) / context.measureText('0').width);
  const every = Math.ceil(15 / frame.rowHeight);
  for (let row = 0; row < frame.count; row += every) {
    const shard = page.snapshot.shards[firstOfRow(row)];
    const text = shortened(briefName(shard), most);
    context.fillText(text, frame.left - 8, Math.max(6, (row + 0.5) * frame.rowHeight));
  }
}

function drawHeatTimes(context, frame) {
  context.font = '11px system-ui, sans-serif';
  context.fillStyle = page.palette.soft;
  context.textBaseline = 'alphabetic';
  context.textAlign = 'center';
  for (const { atMs, share } of page.period ? timeTicks(page.period, frame.width) : []) {
    context.fillText(minuteFormat.format(atMs), frame.left + share * frame.width, frame.height + 15);
  }
}

function drawHeatCursor(context, frame) {
  const cursor = page.heatCursor;
  if (!cursor) return;
  const width = frame.width / slotCount();
  const left = frame.left + (slotCount() - 1 - cursor.ago) * width;
  context.strokeStyle = page.palette.ink;
  context.lineWidth = 1;
  context.strokeRect(frame.left + 0.5, cursor.row * frame.rowHeight - 0.5, frame.width - 1, frame.rowHeight);
  context.lineWidth = 2;
  context.strokeRect(left - 1, cursor.row * frame.rowHeight - 2, width + 2, frame.rowHeight + 3);
}

function firstOfRow(row) {
  return Math.ceil((row * page.snapshot.shards.length) / page.heatRows);
}

function shardsOfRow(row) {
  return page.snapshot.shards.slice(firstOfRow(row), firstOfRow(row + 1));
}

function renderHeatLine() {
  const cursor = page.heatCursor;
  const help = 'Point to a key range and a time to see its load.';
  setText(byId('heat-line'), cursor && cursor.row < page.heatRows && page.period ? heatCursorText(cursor) : help);
}

function heatCursorText(cursor) {
  const shards = shardsOfRow(cursor.row);
  const [from, to] = [startText(shards[0].start), endText(shards.at(-1).end)];
  const name = shards.length === 1 ? shards[0].name : null;
  const range = name ?? `${shortened(from, 32)} to ${shortened(to, 32)}`;
  const load = heatColumns().columns.at(-1 - cursor.ago)?.[cursor.row] ?? -1;
  const when = clockFormat.format(page.period.endMs - cursor.ago * page.period.sampleMs);
  const most = shards.length > 1 ? 'the busiest shard had ' : '';
  return `${when}, ${range}: ${load < 0 ? 'no data' : most + measure().text(load)}`;
}

function moveHeatCursor(row, ago) {
  if (page.heatRows === 0) return;
  page.heatCursor = {
    row: Math.max(0, Math.min(page.heatRows - 1, row)),
    ago: Math.max(0, Math.min(slotCount() - 1, ago)),
  };
  renderHeat();
}

function heatPoint(event) {
  const box = byId('heat-frame').getBoundingClientRect();
  const frame = heatFrame();
  const row = Math.floor((event.clientY - box.top) / frame.rowHeight);
  const share = (event.clientX - box.left - frame.left) / frame.width;
  moveHeatCursor(row, slotCount() - 1 - Math.floor(share * slotCount()));
}

function heatClick(event) {
  heatPoint(event);
  selectBusiestOfRow();
}

function heatLeave() {
  page.heatCursor = null;
  renderHeat();
}

// On touch screens the pointer leaves when the finger is lifted. Keep the text readable then.
function heatPointerLeave(event) {
  if (event.pointerType === 'mouse') heatLeave();
}

function heatKey(event) {
  const { row, ago } = page.heatCursor ?? { row: 0, ago: 0 };
  const moves = new Map([
    ['ArrowUp', [row - 1, ago]], ['ArrowDown', [row + 1, ago]],
    ['ArrowLeft', [row, ago + 1]], ['ArrowRight', [row, ago - 1]],
    ['Home', [row, slotCount() - 1]], ['End', [row, 0]],
  ]);
  const move = moves.get(event.key);
  if (event.key === 'Enter') selectBusiestOfRow();
  else if (move) moveHeatCursor(...move);
  else return;
  setText(byId('announcement'), byId('heat-line').textContent);
  event.preventDefault();
}

function selectBusiestOfRow() {
  if (!page.heatCursor) return;
  const shards = shardsOfRow(page.heatCursor.row);
  selectAndShow(shards.reduce((most, shard) => (loadOf(shard) > loadOf(most) ? shard : most)).id);
}

// ---------------------------------------------------------------- legends

function sample(name, text) {
  const shown = element('span', `sample ${name}`);
  shown.setAttribute('aria-hidden', 'true');
  return element('span', 'legend-item', shown, text);
}

function createScale(parent) {
  const ticks = [element('span'), element('span'), element('span')];
  const ramp = element('span', 'ramp');
  const unit = element('span');
  ramp.setAttribute('aria-hidden', 'true');
  const scale = element('span', 'scale', ramp, element('span', 'ticks', element('span', '', '0'), ...ticks));
  parent.append(element('span', 'legend-item', scale, unit));
  return { ticks, unit };
}

const scales = [createScale(byId('strip-legend')), createScale(byId('heat-legend'))];
const sizeSample = sample('bar-sample', '');
const numberSample = sample('number-sample', 'leader node');
numberSample.firstChild.textContent = '3';
byId('strip-legend').append(
  numberSample,
  sizeSample,
  sample('under-way-sample', 'operator in progress'),
  sample('thin-sample', 'too few replicas'),
  sample('hot-sample', 'load high enough for a split'),
  sample('leaderless-sample', 'no leader known'),
);
byId('heat-legend').append(sample('blank-sample', 'no data'));

function renderLegends() {
  setText(numberSample.lastChild, page.snapshot.briefNodeNames === null ? 'ID of the leader node' : 'leader node');
  const top = topLoad();
  const loads = measure().ticks.map((divisor) => top / divisor);
  for (const { ticks, unit } of scales) {
    setText(unit, measure().unit);
    ticks.forEach((tick, place) => fillTick(tick, loads[place], top));
  }
  setHidden(numberSample, page.cell.size !== 'small');
  setText(sizeSample.lastChild, `size, of at most ${byteText(page.snapshot.policy.split_bytes)}`);
}

function fillTick(tick, load, top) {
  setText(tick, measure().tick(load));
  setStyle(tick, 'inset-inline-end', `${((1 - heatShare(load, top)) * 100).toFixed(1)}%`);
}

// ---------------------------------------------------------------- events

const eventList = new KeyedList(byId('events'), () => {
  const [time, text] = [element('time', 'soft'), element('bdi')];
  return { root: element('li', 'event', time, text), time, text };
});

function renderEvents() {
  const seen = new Map();
  const keyOf = (event) => {
    const key = `${event.at_ms} ${event.text}`;
    seen.set(key, (seen.get(key) ?? 0) + 1);
    return `${key} ${seen.get(key)}`;
  };
  eventList.update(page.snapshot.events, keyOf, (entry, event) => {
    setText(entry.time, clockFormat.format(event.at_ms));
    setAttribute(entry.time, 'datetime', new Date(event.at_ms).toISOString());
    setText(entry.text, plain(event.text));
  });
  setHidden(byId('events-empty'), page.snapshot.events.length > 0);
}

// ---------------------------------------------------------------- the whole page

function render() {
  page.renderPending = false;
  renderStatus();
  renderNotice();
  renderOutage();
  if (page.history) {
    renderGraphs(page.history, page.period, nodeNameText);
    renderServices(page.history, nodeNameText);
  }
  if (!page.snapshot) return;
  setHidden(byId('cluster-view'), false);
  sizeHeat();
  renderHeader();
  renderNodes();
  renderKeyspaces(page.snapshot.keyspaces, page.snapshot.shards);
  renderOperators();
  renderShards();
  renderDetails();
  renderHeat();
  renderLegends();
  renderEvents();
}

function renderIfReady() {
  if (page.snapshot) render();
}

function changeColors() {
  readPalette();
  renderIfReady();
}

function createMeasures() {
  for (const name of MEASURES.keys()) {
    const input = element('input');
    Object.assign(input, { type: 'radio', name: 'measure', value: name, checked: name === page.measure });
    input.addEventListener('change', () => changeMeasure(name));
    byId('measures').append(element('label', '', input, element('span', '', `${name}/s`)));
  }
}

function createPeriods() {
  for (const minutes of PERIOD_MINUTES) {
    const input = element('input');
    Object.assign(input, { type: 'radio', name: 'period', value: String(minutes) });
    input.addEventListener('click', () => choosePeriod(minutes));
    byId('periods').append(element('label', '', input, element('span', '', durationText(minutes * 60_000))));
  }
}

function changeMeasure(name) {
  page.measure = name;
  page.busiestAt = -Infinity;
  renderIfReady();
}

function listen() {
  byId('strip').addEventListener('keydown', stripKey);
  byId('details-close').addEventListener('click', () => select(null));
  byId('pager-back').addEventListener('click', () => turnTo(page.part - 1));
  byId('pager-on').addEventListener('click', () => turnTo(page.part + 1));
  byId('overview').addEventListener('click', overviewClick);
  byId('heat-frame').addEventListener('pointermove', heatPoint);
  byId('heat-frame').addEventListener('pointerleave', heatPointerLeave);
  byId('heat-frame').addEventListener('blur', heatLeave);
  byId('heat-frame').addEventListener('keydown', heatKey);
  byId('heat-frame').addEventListener('click', heatClick);
  addEventListener('hashchange', () => select(selectedByAddress()));
  matchMedia('(prefers-color-scheme: dark)').addEventListener('change', changeColors);
  document.addEventListener('visibilitychange', () => {
    if (!document.hidden && page.renderPending) render();
  });
  const observer = new ResizeObserver(() => requestAnimationFrame(render));
  observer.observe(byId('graphs'));
  observer.observe(byId('strip'));
  observer.observe(byId('heat-frame'));
}

readPalette();
createMeasures();
createPeriods();
listen();
explain();
poll();
pollHistory();
