// Converts between the bytes of keys and values, and the text that people read and type.

import { plain, withVisibleBlanks } from './text.js';

const HEX_LINE_BYTES = 16;
/** Without a limit, the size of formatted JSON would grow with the square of its depth. */
const INDENTS_MAX = 16;

/** A list shortens keys with more letters. */
const LISTED_LETTERS_MAX = 100;
/** The letters that a shortened key keeps at either end, and on either side of its difference from its neighbors. */
const END_LETTERS = 36;
const DIFFERENCE_LETTERS = 10;

/** The backslash, and letters without a shape of their own, except the blank. U+2800 is the blank of Braille. */
const ESCAPED = /(?! )[\\\p{C}\p{Z}\p{Default_Ignorable_Code_Point}\u2800]/gu;
/** One letter of a key's text, or one escape. */
const KEY_LETTER = /\\x([0-9a-fA-F]{2})|\\(\\)|[^]/gu;

const encoder = new TextEncoder();
const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

/**
 * The bytes of a field of the API, which is either text or base64.
 * @param {string | undefined} text
 * @param {string | undefined} base64
 * @returns {Uint8Array}
 */
export function decodeField(text, base64) {
  if (base64 === undefined) return encoder.encode(text);
  return Uint8Array.from(atob(base64), (letter) => letter.charCodeAt(0));
}

/**
 * A key as text, with `\xff` for a byte that is not visible and `\\` for a backslash. `keyForUrl` reads it again.
 * @param {Uint8Array} bytes
 */
export function keyText(bytes) {
  const text = utf8(bytes);
  return withVisibleBlanks(text === null ? Array.from(bytes, escapeByte).join('') : escapeLetters(text));
}

/**
 * A key that was typed or is part of a link, as `keyText` writes it.
 * @param {string} text
 */
export function normalizedKey(text) {
  const bytes = [...text.matchAll(KEY_LETTER)].flatMap(([letter, digits, backslash]) =>
    digits ? [parseInt(digits, 16)] : [...encoder.encode(backslash ?? letter)]);
  return keyText(Uint8Array.from(bytes));
}

/**
 * Shortens a long key to its two ends and the place where it begins to differ from its neighbors. Cuts no escape.
 * @param {string} key As `keyText` writes it.
 * @param {string[]} neighbors
 */
export function listedKey(key, neighbors) {
  if (key.length <= LISTED_LETTERS_MAX) return key;

  const difference = Math.max(0, ...neighbors.map((neighbor) => sharedLength(key, neighbor)));
  let listed = '';
  let wasKept = true;
  for (const { 0: letter, index } of key.matchAll(KEY_LETTER)) {
    const isAtEnd = index < END_LETTERS || index >= key.length - END_LETTERS;
    const isKept = isAtEnd || Math.abs(index - difference) <= DIFFERENCE_LETTERS;
    if (isKept) listed += letter;
    else if (wasKept) listed += '…';
    wasKept = isKept;
  }
  return listed;
}

/** @param {string} text */
export function keyForUrl(text) {
  return text.replace(KEY_LETTER, (letter, digits, backslash) =>
    digits ? `%${digits}` : encodeURIComponent(backslash ?? letter));
}

/**
 * `null` if the bytes are not UTF-8.
 * @param {Uint8Array} bytes
 */
export function utf8(bytes) {
  try {
    return decoder.decode(bytes);
  } catch {
    return null;
  }
}

/**
 * Escapes invisible characters, but keeps lines and tabs.
 * @param {string} text
 */
export function visible(text) {
  return text.replace(/[^\n\t]+/g, plain);
}

/** @param {string} text */
export function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/**
 * Changes only the spaces of valid JSON. Parsing it would round large numbers and drop repeated names.
 * @param {string} text
 */
export function indented(text) {
  let depth = 0;
  const newLine = () => `\n${'  '.repeat(Math.min(depth, INDENTS_MAX))}`;

  return text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\}|\[\]|[{}[\],:]|\s+/g, (token) => {
    if (token === '{' || token === '[') {
      depth += 1;
      return token + newLine();
    }
    if (token === '}' || token === ']') {
      depth -= 1;
      return newLine() + token;
    }
    if (token === ',') return token + newLine();
    return token === ':' ? ': ' : token.trim();
  });
}

/** @param {Uint8Array} bytes */
export function hexDump(bytes) {
  const lines = [];
  for (let offset = 0; offset < bytes.length; offset += HEX_LINE_BYTES) {
    const part = [...bytes.subarray(offset, offset + HEX_LINE_BYTES)];
    const numbers = part.map((byte) => hex(byte, 2)).join(' ');
    const letters = part.map((byte) => ascii(byte) ?? '.').join('');
    lines.push(`${hex(offset, 6)}  ${numbers.padEnd(3 * HEX_LINE_BYTES)} ${letters}`);
  }
  return lines.join('\n');
}

/** @param {string} one @param {string} other */
function sharedLength(one, other) {
  let length = 0;
  while (length < one.length && one[length] === other[length]) length += 1;
  return length;
}

/** @param {string} text */
function escapeLetters(text) {
  /** @param {string} letter */
  const escape = (letter) => Array.from(encoder.encode(letter), escapeByte).join('');
  const escaped = text.replace(ESCAPED, escape);
  // A letter with a separate accent looks like the single letter, which is another key.
  return text === text.normalize() ? escaped : escaped.replace(/\p{M}/gu, escape);
}

/** @param {number} byte */
function escapeByte(byte) {
  const letter = ascii(byte);
  return letter === '\\' ? '\\\\' : letter ?? `\\x${hex(byte, 2)}`;
}

/** @param {number} byte */
function ascii(byte) {
  return byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : null;
}

/** @param {number} number @param {number} digits */
function hex(number, digits) {
  return number.toString(16).padStart(digits, '0');
}
