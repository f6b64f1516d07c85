// The graphs of a time series, with one chart per unit of measurement.

import { path } from '../api.js';
import { byteRate, bytes, count, latency, rate } from '../format.js';
import { load } from '../poll.js';
import { choose, chosen } from '../store.js';
import { chart } from './chart.js';
import { h } from './dom.js';
import { card, empty, segments, tile, whenLoaded } from './widgets.js';

/** @type {ChartUnit[]} */
const UNITS = [
  { suffix: '_bytes', title: 'Throughput', format: byteRate, base: 1024, least: 1024 },
  { suffix: '_ops', title: 'Operations', format: rate, base: 1000, least: 2 },
  { suffix: '_us', title: 'Latency', format: (us) => latency(us === null ? null : us / 1e6), base: 1000, least: 100 },
  { suffix: '_space', title: 'Capacity', format: bytes, base: 1024, least: 1024 },
];

const RANGES = [
  ['3600', 'Hour'],
  ['86400', 'Day'],
  ['604800', 'Week'],
];
const HISTORY_SECONDS_MIN = 180;
const HISTORY_INTERVAL_MS = 30000;

/** @type {(series: Api.Series, name: string, now: number, seconds: number) => Child} */
export function charts(series, name, now, seconds) {
  // Points are timestamped by their own node, whose clock may be ahead.
  const to = Math.max(now, series.points.at(-1)?.[0] ?? 0);
  const period = { from: to - seconds * 1000, to };
  const points = series.points.filter(([time]) => time >= period.from);
  if (points.length === 0) return empty('No samples in this time range yet.');

  const figures = UNITS.map((unit) => {
    const all = series.columns.map((label, index) => ({ label, column: index + 1 })).filter(({ label }) => label.endsWith(unit.suffix));
    const lines = all.map(({ label, column }) => ({ label: label.slice(0, -unit.suffix.length).replaceAll('_', ' '), column }));
    return lines.length > 0 && chart({ name, unit, lines, points, period });
  });

  return h('div', { class: 'charts' }, figures);
}

/** The stored history of a pool or volume. @type {(kind: 'pool' | 'volume', name: string, picker?: Child) => Child} */
export function historyCard(kind, name, picker) {
  const seconds = chosen('history range', RANGES[0][0]);
  const range = segments('Time range', RANGES, seconds, (value) => choose('history range', value));

  /** @type {Loaded<Api.History>} */
  const history = load(path`history?kind=${kind}&name=${name}&seconds=${seconds}`, HISTORY_INTERVAL_MS);
  const body = whenLoaded(history, ({ series: [series], at_ms }) => {
    // A short history is stretched over the whole chart.
    const age = (at_ms - (series.points[0]?.[0] ?? at_ms)) / 1000;
    return charts(series, name, at_ms, Math.min(Number(seconds), Math.max(HISTORY_SECONDS_MIN, Math.ceil(age))));
  });

  return card({ id: 'history', title: 'History', tools: [picker, range] }, body);
}

/** The sum of some volumes' current rates, or dashes while they are unknown. @param {import('../data.js').Rates[] | undefined} rates */
export function speedTiles(rates) {
  /** @param {'ops' | 'bytes' | 'busy'} field */
  const sum = (field) => rates?.reduce((total, one) => total + one[field], 0) ?? NaN;

  return [tile('IOPS', count(sum('ops'))), tile('Throughput', byteRate(sum('bytes'))), tile('Latency', latency(sum('busy') / sum('ops')))];
}
