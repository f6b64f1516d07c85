// Traffic graphs for the objects of one kind, with one chart per unit of measurement.

import { chart } from './chart.js';
import { h } from './dom.js';
import { byName, byteRate, bytes, latency, rate } from './format.js';
import { choose, chosen, store } from './store.js';
import { fold, note, select } from './widgets.js';

/** A column's suffix (`end`) selects its unit. `least` is the lowest maximum for the axis. */
const UNITS = [
  { end: '_bytes', title: 'Throughput', format: byteRate, base: 1024, least: 1024 },
  { end: '_space', title: 'Capacity', format: bytes, base: 1024, least: 1024 },
  { end: '_ops', title: 'Operations', format: rate, base: 1000, least: 2 },
  { end: '_us', title: 'Latency', format: (us) => latency(us === null ? null : us / 1e6), base: 1000, least: 100 },
];

const RANGES = [['120', '2 minutes'], ['600', '10 minutes'], ['3600', 'hour'], ['all', 'all retained data']];

const nameOf = (series) => `${series.name} on ${series.machine}`;

/** The series with the most traffic, which is shown until the user selects another. */
function busiest(all) {
  const counts = ({ columns }, index) => index > 0 && !columns[index - 1].endsWith('_us');
  const sum = (series) => series.points.flatMap((point) => point.filter((_, index) => counts(series, index))).reduce((a, b) => a + b, 0);
  const sums = all.map(sum);
  return all[sums.indexOf(Math.max(...sums))];
}

function charts(series) {
  const range = chosen('range', RANGES[0][0]);
  // Points are timestamped by their own host, whose clock may be ahead.
  const to = Math.max(store.history.at_ms, series.points.at(-1)?.[0] ?? 0);
  const from = range === 'all' ? Math.min(series.points[0]?.[0] ?? to, to - 60000) : to - Number(range) * 1000;
  const points = series.points.filter(([time]) => time >= from);
  if (points.length === 0) return h('p', { class: 'empty' }, 'No samples in this time range.');
  const ofUnit = (unit) => {
    const line = (name, index) => name.endsWith(unit.end) && { label: name.slice(0, -unit.end.length).replaceAll('_', ' '), column: index + 1 };
    const lines = series.columns.map(line).filter(Boolean);
    return lines.length > 0 && chart({ name: nameOf(series), unit, lines, points, from, to });
  };
  return h('div', { class: 'charts' }, UNITS.map(ofUnit));
}

export function graphs(kind, expanded = false) {
  const failure = store.failures.history && !store.failures.overview && note('warn', `Graphs are not up to date: ${store.failures.history}`);
  const all = (store.history?.series ?? []).filter((series) => series.kind === kind).sort((a, b) => byName(nameOf(a), nameOf(b)));
  if (all.length === 0) return failure;
  const content = () => {
    const series = all.find((one) => nameOf(one) === chosen(`series ${kind}`)) ?? busiest(all);
    const which = select('Show', all.map((one) => [nameOf(one), nameOf(one)]), nameOf(series), (name) => choose(`series ${kind}`, name));
    const when = select('Last', RANGES, chosen('range', RANGES[0][0]), (range) => choose('range', range));
    return [h('div', { class: 'choices' }, which, when), failure, charts(series)];
  };
  return h('div', { class: 'graphs' }, fold(`graphs ${kind}`, 'Graphs', content, expanded));
}
