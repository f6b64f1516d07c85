// What went through the things of one kind: a chart for each unit that their columns have.

import { chart } from './chart.js';
import { h } from './dom.js';
import { byName, byteRate, latency, rate } from './format.js';
import { choose, chosen, known } from './store.js';
import { fold, note, select } from './widgets.js';

/** By the end of a column's name. An axis goes up to `least` at least. */
const UNITS = [
  { end: '_bytes', title: 'Throughput', format: byteRate, base: 1024, least: 1024 },
  { end: '_ops', title: 'Operations', format: rate, base: 1000, least: 2 },
  { end: '_us', title: 'Latency', format: (us) => latency(us === null ? null : us / 1e6), base: 1000, least: 100 },
];

const RANGES = [['120', '2 minutes'], ['600', '10 minutes'], ['3600', 'hour'], ['all', 'all that is kept']];

const nameOf = (series) => `${series.name} on ${series.machine}`;

/** Until the user selects one, the one with the most going through it is shown. */
function busiest(all) {
  const counts = ({ columns }, place) => place > 0 && !columns[place - 1].endsWith('_us');
  const sum = (series) => series.points.flatMap((point) => point.filter((_, place) => counts(series, place))).reduce((a, b) => a + b, 0);
  const sums = all.map(sum);
  return all[sums.indexOf(Math.max(...sums))];
}

function charts(series) {
  const range = chosen('range', RANGES[0][0]);
  // Points have the clock of their own machine, which may be ahead.
  const to = Math.max(known.history.at_ms, series.points.at(-1)?.[0] ?? 0);
  const from = range === 'all' ? Math.min(series.points[0]?.[0] ?? to, to - 60000) : to - Number(range) * 1000;
  const points = series.points.filter(([time]) => time >= from);
  if (points.length === 0) return h('p', { class: 'empty' }, 'Nothing was measured in this time.');
  const ofUnit = (unit) => {
    const line = (name, place) => name.endsWith(unit.end) && { label: name.slice(0, -unit.end.length).replaceAll('_', ' '), column: place + 1 };
    const lines = series.columns.map(line).filter(Boolean);
    return lines.length > 0 && chart({ name: nameOf(series), unit, lines, points, from, to });
  };
  return h('div', { class: 'charts' }, UNITS.map(ofUnit));
}

export function graphs(kind, unfolded = false) {
  const failure = known.failures.history && !known.failures.overview && note('warn', `Graphs are not up to date: ${known.failures.history}`);
  const all = (known.history?.series ?? []).filter((series) => series.kind === kind).sort((a, b) => byName(nameOf(a), nameOf(b)));
  if (all.length === 0) return failure;
  const content = () => {
    const series = all.find((one) => nameOf(one) === chosen(`series ${kind}`)) ?? busiest(all);
    const which = select('Of', all.map((one) => [nameOf(one), nameOf(one)]), nameOf(series), (name) => choose(`series ${kind}`, name));
    const when = select('Last', RANGES, chosen('range', RANGES[0][0]), (range) => choose('range', range));
    return [h('div', { class: 'choices' }, which, when), failure, charts(series)];
  };
  return h('div', { class: 'graphs' }, fold(`graphs ${kind}`, 'Graphs', content, unfolded));
}
