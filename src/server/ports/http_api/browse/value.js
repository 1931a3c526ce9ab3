// The selected key: its value, its time to live and its earlier versions.

import { Refusal, get, keepFresh, showError } from './api.js';
import { decodeField, hexDump, indented, isJson, keyText, utf8, visible } from './bytes.js';
import { KeyedList, byId, element, setAttribute, setHidden, setText } from './elements.js';
import { byteText, durationText, plain } from './text.js';

/** @typedef {import('./api.js').Version} Version */

const PAGE_VERSIONS = 20;
const PREVIEW_LETTERS = 120;
/** A browser needs seconds to lay out the largest value, so it shows this much at first. */
const FIRST_LETTERS = 50_000;

const timeFormat = new Intl.DateTimeFormat(undefined, { dateStyle: 'medium', timeStyle: 'medium', hourCycle: 'h23' });
const rows = new KeyedList(byId('versions'), (/** @type {string} */ version) => createRow(() => pin(version)));
let selection = newSelection('', '');

/** @param {string} keyspace @param {string} key */
function newSelection(keyspace, key) {
  return {
    name: { keyspace, key },
    loading: new AbortController(),
    /** The ETag of the key when its versions were read. @type {string | null} */
    tag: null,
    /** The newest first. @type {Version[]} */
    versions: [],
    /** Where older versions begin. @type {string | null} */
    next: null,
    /** The earlier version that the user has chosen. @type {Version | undefined} */
    pinned: undefined,
    /** The format that the user has chosen. */
    format: '',
    isWhole: false,
  };
}

/**
 * Shows a key and follows its changes; none if it is empty.
 * @param {string} keyspace
 * @param {string} key As `keyText` writes it.
 */
export function showKey(keyspace, key) {
  selection.loading.abort();
  selection = newSelection(keyspace, key);

  setText(byId('selected'), key);
  setText(byId('state'), key ? '' : 'Select a key.');
  setText(byId('value-error'), '');
  render();
  if (key) keepFresh(refresh, byId('value-error'), selection.loading.signal);
}

/** @param {() => void} onClick */
export function createRow(onClick) {
  const text = element('bdi', 'key');
  const remark = element('span', 'soft');
  const root = element('button', 'row', text, remark);
  root.addEventListener('click', onClick);
  return { root, text, remark };
}

/**
 * The time of a write. Above its lowest 16 bits, a version has milliseconds since 1970.
 * @param {string} version
 */
export function timeText(version) {
  return timeFormat.format(Number(BigInt(version) >> 16n));
}

/** @param {string} id */
export function inputById(id) {
  return /** @type {HTMLInputElement} */ (byId(id));
}

async function refresh() {
  const { signal } = selection.loading;
  const { tag, state } = await readState(signal);
  signal.throwIfAborted();
  setText(byId('state'), state);
  // The list of versions stays as it is while the user looks at an earlier one.
  if (tag === selection.tag || selection.pinned) return;

  await readVersions([], '');
  selection.tag = tag;
}

/** @param {AbortSignal} signal */
async function readState(signal) {
  try {
    const response = await get('keys', selection.name, signal);
    await response.arrayBuffer();
    const leftMs = response.headers.get('quorate-ttl-left-ms');
    const state = leftMs === null ? 'The key does not expire.' : `The key expires in ${durationText(Number(leftMs))}.`;
    return { tag: response.headers.get('etag'), state };
  } catch (error) {
    if (error instanceof Refusal && error.kind === 'NOT_FOUND') return { tag: '', state: 'The key does not exist.' };
    throw error;
  }
}

/** @param {Version[]} newer @param {string} below */
async function readVersions(newer, below) {
  const { signal } = selection.loading;
  const response = await get('history', { ...selection.name, below, limit: `${PAGE_VERSIONS}` }, signal);
  const { versions, next } = await response.json();
  signal.throwIfAborted();

  selection.versions = [...newer, ...versions];
  selection.next = next;
  render();
}

async function readOlder() {
  const { tag, loading } = selection;
  try {
    await readVersions(selection.versions, selection.next ?? '');
    // This list may have replaced a newer one. Then the next refresh reads that again.
    selection.tag = tag;
  } catch (error) {
    if (!loading.signal.aborted) showError(error, byId('value-error'));
  }
}

/** @param {string} version */
function pin(version) {
  selection.pinned = selection.versions.slice(1).find((earlier) => earlier.version === version);
  render();
}

function render() {
  const shown = selection.pinned ?? selection.versions[0];
  setHidden(byId('found'), !shown);
  setHidden(byId('formats'), !shown || shown.deleted === true);
  setHidden(byId('older'), selection.next === null);

  rows.update(selection.versions, (item) => item.version, (row, item) => {
    setText(row.text, preview(item));
    setText(row.remark, `${item.deleted ? 'deleted ' : ''}${timeText(item.version)}`);
    setAttribute(row.root, 'aria-current', `${item.version === shown.version}`);
  });
  if (shown) renderValue(shown);
}

/** @param {Version} item */
function preview(item) {
  if (item.value !== undefined) return plain(item.value.slice(0, PREVIEW_LETTERS));
  return keyText(decodeField('', item.value_base64?.slice(0, PREVIEW_LETTERS)));
}

/** @param {Version} item */
function renderValue(item) {
  const bytes = decodeField(item.value, item.value_base64);
  const facts = [`${selection.pinned ? 'Earlier version' : 'Version'} ${item.version}`];
  facts.push(item.deleted ? 'deleted' : byteText(bytes.length));
  if (item.ttl_s) facts.push(`time to live ${durationText(1_000 * item.ttl_s)}`);
  setText(byId('facts'), facts.join(', '));

  const formats = possibleFormats(bytes);
  const format = selection.format in formats ? selection.format : Object.keys(formats)[0];
  for (const input of byId('formats').querySelectorAll('input')) {
    input.disabled = !(input.id in formats);
    input.checked = input.id === format;
  }

  const text = formats[format]();
  const isCut = !selection.isWhole && text.length > FIRST_LETTERS;
  setText(byId('value'), isCut ? text.slice(0, FIRST_LETTERS) : text);
  setAttribute(byId('value'), 'data-format', format);
  setHidden(byId('value'), bytes.length === 0);
  setHidden(byId('whole'), !isCut);
}

/**
 * The most readable one first.
 * @param {Uint8Array} bytes
 * @returns {Record<string, () => string>}
 */
function possibleFormats(bytes) {
  const hex = () => hexDump(bytes);
  const decoded = utf8(bytes);
  if (decoded === null) return { hex };

  const text = () => visible(decoded);
  return isJson(decoded) ? { json: () => visible(indented(decoded)), text, hex } : { text, hex };
}

byId('older').addEventListener('click', readOlder);
byId('whole').addEventListener('click', () => {
  selection.isWhole = true;
  render();
});
byId('formats').addEventListener('change', (event) => {
  selection.format = /** @type {HTMLInputElement} */ (event.target).id;
  render();
});
