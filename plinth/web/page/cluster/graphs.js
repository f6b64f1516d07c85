// Live traffic graphs for the objects of one kind.

import { byName } from '../format.js';
import { load } from '../poll.js';
import { choose, chosen, isStale } from '../store.js';
import { h } from '../ui/dom.js';
import { charts } from '../ui/graphs.js';
import { fold, note, select } from '../ui/widgets.js';

const RANGES = [
  ['120', '2 minutes'],
  ['600', '10 minutes'],
  ['3600', 'hour'],
];

/** @param {Api.Series} series */
const nameOf = (series) => `${series.name} on ${series.machine}`;

/** @param {Api.Series} series */
function traffic({ points, columns }) {
  const values = points.flatMap(([, ...row]) => row.filter((_, index) => !columns[index].endsWith('_us')));
  return values.map(Number).reduce((a, b) => a + b, 0);
}

/** The series with the most traffic, which is shown until the user selects another. @param {Api.Series[]} all */
function busiest(all) {
  const sums = all.map(traffic);
  return all[sums.indexOf(Math.max(...sums))];
}

/** @type {(kind: string, expanded?: boolean) => Child} */
export function graphs(kind, expanded = false) {
  /** @type {Loaded<Api.History>} */
  const { data, error } = load('history');
  const failure = error && !isStale() && note('warn', `Graphs are not up to date: ${error.message}`);
  const all = (data?.series ?? []).filter((series) => series.kind === kind).sort((a, b) => byName(nameOf(a), nameOf(b)));
  if (!data || all.length === 0) return failure;

  const content = () => {
    const series = all.find((one) => nameOf(one) === chosen(`series ${kind}`, '')) ?? busiest(all);
    const seconds = chosen('range', RANGES[0][0]);
    const which = select(
      'Show',
      all.map((one) => [nameOf(one), nameOf(one)]),
      nameOf(series),
      (name) => choose(`series ${kind}`, name),
    );
    const when = select('Last', RANGES, seconds, (range) => choose('range', range));

    return [h('div', { class: 'pickers' }, which, when), failure, charts(series, nameOf(series), data.at_ms, Number(seconds))];
  };

  return h('div', { class: 'graphs' }, fold(`graphs ${kind}`, 'Graphs', content, expanded));
}
