// The search form, and one page of keys. The address holds the keyspace, the prefix and the selected key, as a link.

import { get, keepFresh, useToken } from './api.js';
import { decodeField, keyText, listedKey, normalizedKey } from './bytes.js';
import { KeyedList, byId, setAttribute, setText } from './elements.js';
import { counted } from './text.js';
import { createRow, inputById, showKey, timeText } from './value.js';

const PAGE_KEYS = 100;

let view = { keyspace: '', prefix: '', key: '' };
/** The cursors of all pages up to the visible one. The first page has none. */
let cursors = [''];
/** @type {string | null} */
let nextCursor = null;
let loading = new AbortController();

const rows = new KeyedList(byId('keys'), (/** @type {string} */ key) => createRow(() => select(key)));

function openAddress() {
  const given = new URLSearchParams(location.hash.slice(1));
  view = {
    keyspace: given.get('keyspace') ?? '',
    prefix: normalizedKey(given.get('prefix') ?? ''),
    key: normalizedKey(given.get('key') ?? ''),
  };
  inputById('keyspace').value = view.keyspace;
  inputById('prefix').value = view.prefix;

  showPage(['']);
  select(view.key);
}

/** @param {Event} event */
function search(event) {
  event.preventDefault();
  useToken(inputById('token').value);

  const keyspace = inputById('keyspace').value.trim();
  const prefix = normalizedKey(inputById('prefix').value);
  // If only the token is new, the key of a link stays selected.
  if (keyspace !== view.keyspace || prefix !== view.prefix) {
    view = { keyspace, prefix, key: '' };
    history.pushState(null, '', address());
  }
  openAddress();
}

/** @param {string} key */
function select(key) {
  view.key = key;
  history.replaceState(null, '', address());
  markSelected();
  showKey(view.keyspace, key);
}

function address() {
  return `#${new URLSearchParams(Object.entries(view).filter(([, value]) => value !== ''))}`;
}

/** @param {string[]} newCursors */
function showPage(newCursors) {
  cursors = newCursors;
  render([], null);
  setText(byId('position'), '');

  loading.abort();
  loading = new AbortController();
  const { signal } = loading;
  keepFresh(() => refresh(signal), byId('list-error'), signal);
}

/** @param {AbortSignal} signal */
async function refresh(signal) {
  const position = { keyspace: view.keyspace, prefix: view.prefix, cursor: cursors[cursors.length - 1] };
  const response = await get('scan', { ...position, fresh: 'true', keys_only: 'true', limit: `${PAGE_KEYS}` }, signal);
  const { items, next } = await response.json();
  signal.throwIfAborted();
  render(items, next);
}

/** @param {import('./api.js').Version[]} items @param {string | null} next */
function render(items, next) {
  const named = items.map((item) => ({ key: keyText(decodeField(item.key, item.key_base64)), version: item.version }));
  rows.update(named, (item) => item.key, (row, item, place) => {
    const neighbors = [named[place - 1], named[place + 1]].map((neighbor) => neighbor?.key ?? '');
    setText(row.text, listedKey(item.key, neighbors));
    setText(row.remark, timeText(item.version));
  });
  markSelected();

  nextCursor = next;
  setText(byId('position'), `Page ${cursors.length}: ${counted(items.length, 'key', 'keys')}`);
  byId('previous').toggleAttribute('disabled', cursors.length === 1);
  byId('next').toggleAttribute('disabled', next === null);
}

function markSelected() {
  for (const [key, row] of rows.entries) setAttribute(row.root, 'aria-current', `${key === view.key}`);
}

byId('search').addEventListener('submit', search);
byId('previous').addEventListener('click', () => showPage(cursors.slice(0, -1)));
byId('next').addEventListener('click', () => showPage([...cursors, nextCursor ?? '']));
addEventListener('hashchange', openAddress);
openAddress();
