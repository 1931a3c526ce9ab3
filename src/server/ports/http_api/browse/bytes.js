// Converts between the bytes of keys and values, and the text that people read and type.

import { plain } from './text.js';

const HEX_LINE_BYTES = 16;
/** Without a limit, the size of formatted JSON would grow with the square of its depth. */
const INDENTS_MAX = 16;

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
  if (text === null) return Array.from(bytes, escapeByte).join('');
  return text.replace(/(?! )[\\\p{C}\p{Z}]/gu, (letter) => Array.from(encoder.encode(letter), escapeByte).join(''));
}

/** @param {string} text */
export function keyForUrl(text) {
  return text.replace(/\\x([0-9a-fA-F]{2})|\\(\\)|[^]/gu, (letter, digits, backslash) =>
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
