// One line each for the watches, the last backup and the state of a standby.

import { byId, setHidden, setText } from './elements.js';
import { clockFormat, dateFormat, durationText, plain, whole } from './text.js';

/** @typedef {import('./history.js').History} History */

/** @param {History} history @param {(id: number) => string} nameOf */
export function renderServices(history, nameOf) {
  setText(byId('watches'), watchesText(history, nameOf));
  setText(byId('backup'), backupText(history));
  setHidden(byId('standby-line'), history.standby === null);
  setText(byId('standby'), standbyText(history));
}

/** @param {History} history @param {(id: number) => string} nameOf */
function watchesText({ nodes }, nameOf) {
  const count = nodes.reduce((total, node) => total + (node.watches ?? 0), 0);
  const unknown = nodes.filter((node) => node.watches === null).map((node) => nameOf(node.id));
  return `${whole(count)} open${unknown.length > 0 ? `, not counting ${unknown.join(', ')}` : ''}`;
}

/** @param {History} history */
function backupText({ last_backup_ms: atMs, end_ms: nowMs }) {
  if (atMs === null) return 'none recorded';
  const minutes = Math.floor((nowMs - atMs) / 60_000);
  return `${minutes < 1 ? 'less than 1\u00a0min' : durationText(minutes * 60_000)} ago, ${dateFormat.format(atMs)}`;
}

/** @param {History} history */
function standbyText({ standby }) {
  if (standby === null) return '';
  const { source, complete_ms: completeMs, behind_ms: behindMs } = standby;
  if (completeMs === null || behindMs === null) return `first copy of cluster ${plain(source)} in progress`;
  const behind = behindMs < 1_000 ? 'less than 1\u00a0s' : durationText(behindMs);
  return `${behind} behind cluster ${plain(source)}, complete up to ${clockFormat.format(completeMs)}`;
}
