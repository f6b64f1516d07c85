// A time series chart. The pointer or the arrow keys select the sample whose values the legend shows.

import { clock, day } from '../format.js';
import { choose, chosen } from '../store.js';
import { h, svg } from './dom.js';

/** @typedef {{from: number, to: number}} Period */

/** The plot's coordinate system, which is scaled to the available space. */
const WIDTH = 1000;
const HEIGHT = 100;
const DAY_MS = 86400000;
const TICKS_MS = [60, 120, 300, 600, 1200, 1800, 3600, 7200, 21600, 43200, 86400, 172800].map((seconds) => seconds * 1000);
const TICK_COUNT_MAX = 4;

/** Rounds `value` up to an axis maximum, in powers of `base`, whose half is also a round number. @type {(value: number, base: number) => number} */
function ceiling(value, base) {
  const unit = base ** Math.max(0, Math.floor(Math.log(value) / Math.log(base)));
  const power = 10 ** Math.floor(Math.log10(value / unit));
  const round = ([1, 2, 3, 4, 6, 8].find((step) => step * power * unit >= value) ?? 10) * power;

  return (round >= 1000 ? base : round) * unit;
}

/** Splits a column into runs of `[time, value]`, at null values and at periods without samples. @type {(points: Api.Point[], column: number) => number[][][]} */
function runs(points, column) {
  /** @param {number} at */
  const distance = (at) => (points[at] && points[at - 1] ? points[at][0] - points[at - 1][0] : 0);
  /** @type {number[][][]} */
  const all = [];

  for (const [at, point] of points.entries()) {
    const value = point[column];
    if (value === null) continue;

    const isGap = distance(at) > 10000 && distance(at) > 4 * Math.max(distance(at - 1), distance(at + 1));
    if (at === 0 || points[at - 1][column] === null || isGap) all.push([]);
    all.at(-1)?.push([point[0], value]);
  }

  return all;
}

/** @param {Period} period */
function timeAxis({ from, to }) {
  const step = TICKS_MS.find((ms) => (to - from) / ms <= TICK_COUNT_MAX) ?? to - from;
  const zoneOffset = new Date(to).getTimezoneOffset() * 60000;
  const labels = [];

  for (let time = Math.ceil((from - zoneOffset) / step) * step + zoneOffset; time <= to; time += step) {
    const part = (time - from) / (to - from);
    const x = `${(part * 100).toFixed(1)}%`;
    const text =
      step >= DAY_MS ? new Date(time + DAY_MS / 2).toLocaleDateString('en-US', { month: 'short', day: 'numeric' }) : clock(time, false);
    labels.push(
      svg('line', { x1: x, x2: x, y1: 0, y2: 4 }),
      svg('text', { x, y: 16, 'text-anchor': part > 0.94 ? 'end' : 'middle' }, text),
    );
  }

  return svg('svg', { class: 'times', 'aria-hidden': 'true' }, labels);
}

/** @type {(points: Api.Point[], time: number) => number} */
const nearest = (points, time) =>
  points.reduce((best, [at], index) => (Math.abs(at - time) < Math.abs(points[best][0] - time) ? index : best), 0);

/** Returns the attributes that make the plot a slider over its points. @type {(name: string, points: Api.Point[], at: number, period: Period) => Attributes} */
function cursor(name, points, at, { from, to }) {
  /** @param {number} index */
  const go = (index) => choose(name, points[Math.max(0, Math.min(points.length - 1, index))][0]);
  const release = () => choose(name, null);

  /** @param {PointerEvent} event */
  const onpointermove = (event) => {
    const box = /** @type {Element} */ (event.currentTarget).getBoundingClientRect();
    go(nearest(points, from + ((event.clientX - box.left) / box.width) * (to - from)));
  };

  /** @param {KeyboardEvent} event */
  const onkeydown = (event) => {
    const index = { ArrowLeft: at - 1, ArrowRight: at + 1, Home: 0, End: points.length }[event.key];
    if (index === undefined) return;

    event.preventDefault();
    if (index >= points.length) release();
    else go(index);
  };

  // Removing a focused chart fires `blur` in the middle of a redraw.
  const onblur = () => queueMicrotask(release);
  const range = { 'aria-valuemin': 0, 'aria-valuemax': points.length - 1, 'aria-valuenow': at };
  return { tabindex: 0, role: 'slider', ...range, onkeydown, onpointermove, onpointerleave: release, onblur };
}

/**
 * @param {object} chart
 * @param {string} chart.name Charts with the same name share a cursor.
 * @param {ChartUnit} chart.unit
 * @param {{label: string, column: number}[]} chart.lines
 * @param {Api.Point[]} chart.points At least one.
 * @param {Period} chart.period
 */
export function chart({ name, unit, lines, points, period }) {
  const highest = points.reduce((most, point) => Math.max(most, ...lines.map(({ column }) => point[column] ?? 0)), unit.least);
  const top = ceiling(highest, unit.base);
  /** @param {number} time */
  const x = (time) => (((time - period.from) / (period.to - period.from)) * WIDTH).toFixed(1);
  /** @param {number[][]} run */
  const outline = (run) => run.map(([time, value]) => `${x(time)} ${(HEIGHT - (value / top) * HEIGHT).toFixed(1)}`).join('L');

  const shapes = lines.map(({ column }, index) => {
    const all = runs(points, column);
    const area = all.map((run) => `M${x(run[0][0])} ${HEIGHT}L${outline(run)}V${HEIGHT}z`).join('');
    const line = all.map((run) => `M${outline(run)}h0`).join('');
    return svg('g', { class: `series${index}` }, svg('path', { class: 'area', d: area }), svg('path', { class: 'line', d: line }));
  });

  const cursorTime = chosen(`cursor ${name}`, /** @type {number | null} */ (null));
  const at = cursorTime === null ? points.length - 1 : nearest(points, cursorTime);
  const [time] = points[at];
  const moment = period.to - period.from >= DAY_MS ? `${day(time)} ${clock(time, false)}` : clock(time);
  const values = lines.map(({ label, column }) => [label, unit.format(points[at][column])]);

  const aria = { 'aria-label': `${unit.title} of ${name}`, 'aria-valuetext': `${moment}: ${values.flat().join(' ')}` };
  const plot = svg(
    'svg',
    {
      class: 'plot',
      viewBox: `0 0 ${WIDTH} ${HEIGHT}`,
      preserveAspectRatio: 'none',
      ...aria,
      ...cursor(`cursor ${name}`, points, at, period),
    },
    svg('path', { class: 'grid', d: [0, HEIGHT / 2, HEIGHT].map((height) => `M0 ${height}H${WIDTH}`).join('') }),
    shapes,
    cursorTime !== null && svg('path', { class: 'cursor', d: `M${x(time)} 0V${HEIGHT}` }),
  );

  const legend = values.map(([label, value], index) => {
    const sample = svg(
      'svg',
      { class: `sample series${index}`, viewBox: '0 0 18 8', 'aria-hidden': 'true' },
      svg('path', { class: 'line', d: 'M1 4h16' }),
    );
    return h('li', {}, sample, `${label} `, h('b', {}, value));
  });

  return h(
    'figure',
    { class: 'chart', key: unit.title },
    h('figcaption', {}, unit.title, h('span', { class: 'quiet' }, moment)),
    h(
      'div',
      { class: 'scale', 'aria-hidden': 'true' },
      [top, top / 2, 0].map((value) => h('span', {}, value ? unit.format(value) : '0')),
    ),
    plot,
    timeAxis(period),
    h('ul', { class: 'legend' }, legend),
  );
}
