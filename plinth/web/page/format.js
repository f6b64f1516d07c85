// Formats and parses numbers and times. An unknown value is shown as a dash, never as zero.

/** @typedef {(value: number | null | undefined) => string} Formatter */

export const UNKNOWN = '–';
const SIZE_UNITS = 'BKMGTP';
/** @type {[string, number][]} */
const TIME_UNITS = [
  ['week', 604800],
  ['day', 86400],
  ['hour', 3600],
  ['minute', 60],
  ['second', 1],
];

/** @type {(value: unknown) => value is number} */
const isKnown = (value) => Number.isFinite(value);

/** @type {(value: number | null | undefined, step: number, units: string[]) => string} */
function scaled(value, step, units) {
  if (!isKnown(value)) return UNKNOWN;

  let unit = 0;
  for (; Math.abs(value) >= step && unit < units.length - 1; unit += 1) value /= step;

  return `${Math.abs(value) >= 1000 ? Math.round(value) : Number(value.toPrecision(3))}${units[unit]}`;
}

/** @type {Formatter} */
export const bytes = (value) => scaled(value, 1024, [' B', ' KiB', ' MiB', ' GiB', ' TiB', ' PiB']);
/** @type {Formatter} */
export const byteRate = (value) => (isKnown(value) ? `${bytes(value)}/s` : UNKNOWN);
/** @type {Formatter} */
export const rate = (value) => scaled(value, 1000, ['/s', ' k/s', ' M/s']);
/** @type {Formatter} */
export const count = (value) => (isKnown(value) ? Math.round(value).toLocaleString('en-US') : UNKNOWN);
/** @type {Formatter} */
export const latency = (seconds) => (isKnown(seconds) ? scaled(seconds * 1e6, 1000, [' µs', ' ms', ' s']) : UNKNOWN);
/** Rounds down, so that 100 % is shown only on completion. @type {Formatter} */
export const percent = (part) => (isKnown(part) ? `${Math.floor(part * 1000) / 10} %` : UNKNOWN);

/** @type {(number: number, one: string, many?: string) => string} */
export const plural = (number, one, many = `${one}s`) => `${count(number)} ${number === 1 ? one : many}`;

/** @type {Formatter} */
export function duration(seconds) {
  if (!isKnown(seconds)) return UNKNOWN;

  const whole = Math.max(0, Math.floor(seconds));
  if (whole < 120) return `${whole} s`;
  if (whole < 7200) return `${Math.floor(whole / 60)} min`;
  if (whole < 172800) return `${Math.floor(whole / 3600)} h`;
  return `${Math.floor(whole / 86400)} days`;
}

/** Formats a period without rounding, such as "every 90 minutes". @param {number} seconds */
export function every(seconds) {
  const [unit, length] = TIME_UNITS.find(([, one]) => seconds % one === 0) ?? ['second', 1];
  return `every ${seconds === length ? unit : plural(seconds / length, unit)}`;
}

/** @param {number} number */
const twoDigits = (number) => String(number).padStart(2, '0');

/** Formats the time of day in the browser's time zone. @param {number} ms */
export function clock(ms, withSeconds = true) {
  const time = new Date(ms);
  return [time.getHours(), time.getMinutes(), ...(withSeconds ? [time.getSeconds()] : [])].map(twoDigits).join(':');
}

/** @param {number} ms */
export function day(ms) {
  const time = new Date(ms);
  return `${time.getFullYear()}-${twoDigits(time.getMonth() + 1)}-${twoDigits(time.getDate())}`;
}

/** Formats a time in Unix seconds. @type {Formatter} */
export const dateTime = (seconds) => (isKnown(seconds) ? `${day(seconds * 1000)} ${clock(seconds * 1000)}` : UNKNOWN);

/** @param {number} seconds A time in Unix seconds. */
export const ago = (seconds) => `${duration(Date.now() / 1000 - seconds)} ago`;

/** Capitalizes the first word, unless it looks like a name, such as `san1:`. @param {string} text */
export const sentence = (text) => text.replace(/^[a-z](?=[a-z'-]*([ ,]|$))/, (letter) => letter.toUpperCase());

/** Compares names in natural order: node2 sorts before node10. */
export const byName = new Intl.Collator('en', { numeric: true }).compare;

/** @param {Iterable<string>} list */
export const names = (list) => [...list].sort(byName).join(', ') || UNKNOWN;

/** Parses a size with a binary unit. An empty text means 0. @param {string} text */
export function parseSize(text) {
  if (['', '0'].includes(text)) return 0;

  const match = /^(\d+(?:\.\d+)?)\s*([BKMGTP])(?:i?B)?$/i.exec(text);
  if (!match) throw new Error(`invalid size "${text}": expected a number with a unit, such as 100 GiB`);

  const size = Math.round(Number(match[1]) * 1024 ** SIZE_UNITS.indexOf(match[2].toUpperCase()));
  if (!Number.isSafeInteger(size)) throw new Error(`invalid size "${text}": it is too large`);

  return size;
}

/** Parses a size per second, with or without "/s". @param {string} text */
export const parseRate = (text) => parseSize(text.replace(/(?<=\S)\s*\/\s*s$/i, ''));

/** Formats a size per second without rounding, for a field's initial value. @param {number} size */
export const exactRate = (size) => (size === 0 ? '' : `${exactSize(size)}/s`);

/** Formats a size without rounding, for a field's initial value. @param {number} size */
export function exactSize(size) {
  const power = [5, 4, 3, 2, 1].find((exponent) => size % 1024 ** exponent === 0);
  if (size === 0) return '';

  return power ? `${size / 1024 ** power} ${SIZE_UNITS[power]}iB` : `${size} B`;
}
