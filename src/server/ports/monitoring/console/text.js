// Words and numbers as people read them.

const BYTE_UNITS = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'];

const wholeFormat = new Intl.NumberFormat('en', { maximumFractionDigits: 0 });
const tenthFormat = new Intl.NumberFormat('en', { minimumFractionDigits: 1, maximumFractionDigits: 1 });
const roughFormat = new Intl.NumberFormat('en', { maximumSignificantDigits: 2 });
export const clockFormat = new Intl.DateTimeFormat(undefined, {
  hour: '2-digit', minute: '2-digit', second: '2-digit', hourCycle: 'h23',
});
export const minuteFormat = new Intl.DateTimeFormat(undefined, { hour: '2-digit', minute: '2-digit', hourCycle: 'h23' });
export const dateFormat = new Intl.DateTimeFormat(undefined, {
  month: 'short', day: 'numeric', hour: '2-digit', minute: '2-digit', hourCycle: 'h23',
});

/** @param {number} value */
export function whole(value) {
  return wholeFormat.format(value);
}

/**
 * A rate that can be below one.
 * @param {number} value
 */
export function rateText(value) {
  return value < 10 ? roughFormat.format(value) : whole(value);
}

/** @param {number} bytes */
export function byteText(bytes) {
  const power = bytes < 1024 ? 0 : Math.floor(Math.log2(bytes) / 10);
  const unit = Math.min(power, BYTE_UNITS.length - 1);
  const value = bytes / 1024 ** unit;
  const format = unit > 0 && value < 10 ? tenthFormat : wholeFormat;
  return `${format.format(value)}\u00a0${BYTE_UNITS[unit]}`;
}

/** @param {number | null | undefined} microseconds */
export function latencyText(microseconds) {
  if (microseconds === null || microseconds === undefined) return '–';
  if (microseconds >= 1_000_000) return `${roughFormat.format(microseconds / 1_000_000)}\u00a0s`;
  return `${roughFormat.format(microseconds / 1_000)}\u00a0ms`;
}

/** @param {number} milliseconds */
export function durationText(milliseconds) {
  const seconds = Math.max(0, Math.floor(milliseconds / 1_000));
  /** @type {(large: number, largeUnit: string, small: number, smallUnit: string) => string} */
  const pair = (large, largeUnit, small, smallUnit) =>
    small === 0 ? `${large}\u00a0${largeUnit}` : `${large}\u00a0${largeUnit} ${small}\u00a0${smallUnit}`;
  if (seconds < 60) return `${seconds}\u00a0s`;
  if (seconds < 3_600) return pair(Math.floor(seconds / 60), 'min', seconds % 60, 's');
  if (seconds < 86_400) return pair(Math.floor(seconds / 3_600), 'h', Math.floor(seconds / 60) % 60, 'min');
  return pair(Math.floor(seconds / 86_400), 'd', Math.floor(seconds / 3_600) % 24, 'h');
}

/** @param {number} count @param {string} one @param {string} many */
export function counted(count, one, many) {
  return `${whole(count)}\u00a0${count === 1 ? one : many}`;
}

/**
 * Escapes invisible characters and those that change the text direction.
 * @param {unknown} value
 */
export function plain(value) {
  const unseen = /[\u0000-\u001f\u007f-\u009f\u061c\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff]/g;
  return String(value).replace(unseen, (found) => `\\u{${found.charCodeAt(0).toString(16)}}`);
}

/**
 * Escapes the blanks of a key that a reader cannot see or count: those at either end, and several in a row.
 * @param {string} key
 */
export function withVisibleBlanks(key) {
  return key.replace(/ {2,}|^ | $/g, (blanks) => '\\x20'.repeat(blanks.length));
}

/** @param {string} text @param {number} most */
export function shortenedInMiddle(text, most) {
  const letters = [...text];
  if (letters.length <= most) return text;
  const kept = Math.floor((most - 1) / 2);
  return `${letters.slice(0, kept).join('')}…${letters.slice(-kept).join('')}`;
}

/** @param {string} text @param {number} most */
export function shortened(text, most) {
  return text.length <= most ? text : `${text.slice(0, most - 1)}…`;
}

/** @param {number | null} id */
export function nodeText(id) {
  return id === null ? 'no node' : `n${id}`;
}
