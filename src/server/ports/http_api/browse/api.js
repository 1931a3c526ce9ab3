// Reads from the HTTP API, and repeats the reads to show changes.
//
// A watch would send every changed value of the prefix, however many there are, and hold one of the browser's six
// connections to the node. Reading the visible keys again costs the same under any load.

import { keyForUrl } from './bytes.js';
import { byId, setText } from './elements.js';
import { plain } from './text.js';

const PAUSE_MIN_MS = 1_000;
const PAUSE_MAX_MS = 5_000;
/** After this time without an answer, the page says that it may be outdated. */
const SLOW_MS = 3_000;
/** Longer than the time limit of the node, whose error says more. */
const TIMEOUT_MS = 15_000;
/** Repeating these would only fill the audit log. */
const LASTING_STATUSES = [400, 401, 403];

/**
 * One version of a key.
 * @typedef {object} Version
 * @property {string} version
 * @property {string} [key]
 * @property {string} [key_base64]
 * @property {string} [value]
 * @property {string} [value_base64]
 * @property {boolean} [deleted]
 * @property {number} [ttl_s]
 */

/** Never stored, and never part of an address. */
let token = '';

export class Refusal extends Error {
  /** @param {number} status @param {{error?: string, kind?: string}} answer */
  constructor(status, answer) {
    super(plain(answer.error ?? `status ${status}`));
    this.status = status;
    this.kind = answer.kind;
  }
}

/** @param {string} text */
export function useToken(text) {
  // A header cannot have other characters. The node refuses such a token.
  token = text.trim().replace(/[^!-~]/g, '?');
}

/**
 * @param {string} route
 * @param {Record<string, string>} parameters Empty ones are left out. Keys are written as by `keyText`.
 * @param {AbortSignal} signal
 */
export async function get(route, parameters, signal) {
  const given = Object.entries(parameters).filter(([, value]) => value !== '');
  const query = given.map(([name, value]) => `${name}=${keyForUrl(value)}`).join('&');
  const response = await fetch(`../v1/${route}?${query}`, {
    headers: token ? { authorization: `Bearer ${token}` } : {},
    signal: AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]),
  });

  // The error of a proxy need not be JSON.
  if (!response.ok) throw new Refusal(response.status, await response.json().catch(() => ({})));
  return response;
}

/**
 * Calls `refresh` while the page is visible, until `signal`. Shows the error of the last call in `errorLine`.
 * @param {() => Promise<void>} refresh
 * @param {HTMLElement} errorLine
 * @param {AbortSignal} signal
 */
export async function keepFresh(refresh, errorLine, signal) {
  setText(errorLine, '');
  while (!signal.aborted) {
    const began = performance.now();
    const warning = setTimeout(() => setText(errorLine, errorLine.textContent || 'Waiting for this node.'), SLOW_MS);
    try {
      if (!document.hidden) await refresh();
      setText(errorLine, '');
    } catch (error) {
      if (signal.aborted) return;
      showError(error, errorLine);
      if (error instanceof Refusal && LASTING_STATUSES.includes(error.status)) return;
    } finally {
      clearTimeout(warning);
    }

    // A slow read is repeated less often, so that an open page keeps no node busy.
    const pause = Math.min(Math.max(PAUSE_MIN_MS, 4 * (performance.now() - began)), PAUSE_MAX_MS);
    await new Promise((resolve) => setTimeout(resolve, pause));
  }
}

/** @param {unknown} error @param {HTMLElement} errorLine */
export function showError(error, errorLine) {
  if (!AbortSignal.any) return setText(errorLine, 'This page needs Chrome 116, Firefox 124, Safari 17.4 or later.');
  if (!(error instanceof Refusal)) return setText(errorLine, 'This node does not respond.');

  const lacksToken = error.status === 401 && !token.startsWith('qt_');
  const advice = error.status === 403 && token ? 'Enter a keyspace or prefix that this user may read. ' : '';
  setText(errorLine, lacksToken ? 'Enter the token of a user, which begins with qt_.' : advice + error.message);
  // Without TLS there are no users, and others could read a token.
  if ([401, 403].includes(error.status) && location.protocol === 'https:') byId('login').hidden = false;
}
