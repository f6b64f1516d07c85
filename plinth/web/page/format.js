// Formats numbers and times. An unknown value is shown as a dash, never as zero.

export const UNKNOWN = '–';

const isKnown = (value) => Number.isFinite(value);
const short = (value) => String(Number(value.toPrecision(3)));

function scaled(value, step, units) {
  if (!isKnown(value)) return UNKNOWN;
  let unit = 0;
  for (; Math.abs(value) >= step && unit < units.length - 1; unit += 1) value /= step;
  return `${Math.abs(value) >= 1000 ? Math.round(value) : short(value)}${units[unit]}`;
}

export const bytes = (value) => scaled(value, 1024, [' B', ' KiB', ' MiB', ' GiB', ' TiB', ' PiB']);
export const byteRate = (value) => (isKnown(value) ? `${bytes(value)}/s` : UNKNOWN);
export const rate = (value) => scaled(value, 1000, ['/s', ' k/s', ' M/s']);
export const count = (value) => (isKnown(value) ? Math.round(value).toLocaleString('en-US') : UNKNOWN);
export const latency = (seconds) => (isKnown(seconds) ? scaled(seconds * 1e6, 1000, [' µs', ' ms', ' s']) : UNKNOWN);
export const plural = (number, one, many = `${one}s`) => `${count(number)} ${number === 1 ? one : many}`;

/** Rounds down, so that 100 % is shown only on completion. */
export const percent = (part) => (isKnown(part) ? `${Math.floor(part * 1000) / 10} %` : UNKNOWN);

export function duration(seconds) {
  if (!isKnown(seconds)) return UNKNOWN;
  const whole = Math.max(0, Math.floor(seconds));
  if (whole < 120) return `${whole} s`;
  if (whole < 7200) return `${Math.floor(whole / 60)} min`;
  if (whole < 172800) return `${Math.floor(whole / 3600)} h`;
  return `${Math.floor(whole / 86400)} days`;
}

const two = (number) => String(number).padStart(2, '0');

/** Formats the time of day in the browser's time zone. */
export function clock(ms, withSeconds = true) {
  const time = new Date(ms);
  return [time.getHours(), time.getMinutes(), ...(withSeconds ? [time.getSeconds()] : [])].map(two).join(':');
}

export function day(ms) {
  const time = new Date(ms);
  return `${time.getFullYear()}-${two(time.getMonth() + 1)}-${two(time.getDate())}`;
}

export const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** Compares names in natural order: node2 sorts before node10. */
export const byName = new Intl.Collator('en', { numeric: true }).compare;
