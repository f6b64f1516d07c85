// A time series chart. The pointer or the arrow keys select the sample whose values the legend shows.

import { h, svg } from './dom.js';
import { clock } from './format.js';
import { choose, chosen } from './store.js';

/** The plot's coordinate system, which is scaled to the available space. */
const [WIDTH, HEIGHT] = [1000, 100];
const TICKS_S = [30, 60, 120, 300, 600, 1200, 1800, 3600, 7200, 21600, 43200, 86400];

/** Rounds `value` up to an axis maximum, in powers of `base`, whose half is also a round number. */
function ceiling(value, base) {
  const unit = base ** Math.max(0, Math.floor(Math.log(value) / Math.log(base)));
  const power = 10 ** Math.floor(Math.log10(value / unit));
  const round = [1, 2, 3, 4, 6, 8, 10].find((step) => step * power * unit >= value) * power;
  return (round >= 1000 ? base : round) * unit;
}

/** Builds a line's SVG path, with gaps for null values and for periods without samples. */
function path(points, column, x, y) {
  const distance = (at) => (points[at] && points[at - 1] ? points[at][0] - points[at - 1][0] : 0);
  const isGap = (at) => distance(at) > 10000 && distance(at) > 4 * Math.max(distance(at - 1), distance(at + 1));
  const steps = points.map((point, at) => {
    if (point[column] === null) return '';
    const position = `${x(point[0]).toFixed(1)} ${y(point[column]).toFixed(1)}`;
    return at > 0 && points[at - 1][column] !== null && !isGap(at) ? `L${position}` : `M${position}h0`;
  });
  return steps.join('');
}

function timeAxis(from, to) {
  const step = 1000 * (TICKS_S.find((seconds) => (to - from) / (seconds * 1000) <= 3) ?? TICKS_S.at(-1));
  const labels = [];
  for (let time = Math.ceil(from / step) * step; time <= to; time += step) {
    const part = (time - from) / (to - from);
    const anchor = part > 0.94 ? 'end' : 'middle';
    const x = `${(part * 100).toFixed(1)}%`;
    labels.push(svg('line', { x1: x, x2: x, y1: 0, y2: 4 }), svg('text', { x, y: 15, 'text-anchor': anchor }, clock(time, step < 60000)));
  }
  return svg('svg', { class: 'times', 'aria-hidden': 'true' }, labels);
}

/** Returns the attributes and handlers that make the plot a slider over its points. */
function cursor(name, points, at, { from, to }) {
  const go = (index) => choose(name, points[Math.max(0, Math.min(points.length - 1, index))][0]);
  const release = () => choose(name, null);
  const point = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    go(nearest(points, from + ((event.clientX - box.left) / box.width) * (to - from)));
  };
  const onkeydown = (event) => {
    const index = { ArrowLeft: at - 1, ArrowRight: at + 1, Home: 0, End: points.length }[event.key];
    if (index === undefined) return;
    event.preventDefault();
    if (index >= points.length) release();
    else go(index);
  };
  const range = { 'aria-valuemin': 0, 'aria-valuemax': points.length - 1, 'aria-valuenow': at };
  return { tabindex: 0, role: 'slider', ...range, onkeydown, onpointermove: point, onpointerleave: release, onblur: release };
}

const nearest = (points, time) =>
  points.reduce((best, [at], index) => (Math.abs(at - time) < Math.abs(points[best][0] - time) ? index : best), 0);

/** `points` holds at least one `[time, value...]`. A line is `{ label, column }`. Charts with the same `name` share a cursor. */
export function chart({ name, unit, lines, points, from, to }) {
  const highest = points.reduce((most, point) => Math.max(most, ...lines.map(({ column }) => point[column] ?? 0)), unit.least);
  const top = ceiling(highest, unit.base);
  const x = (time) => ((time - from) / (to - from)) * WIDTH;
  const y = (value) => HEIGHT - (value / top) * HEIGHT;
  const cursorTime = chosen(`cursor ${name}`, null);
  const at = cursorTime === null ? points.length - 1 : nearest(points, cursorTime);
  const values = lines.map(({ label, column }) => [label, unit.format(points[at][column])]);
  const ariaAttributes = { 'aria-label': `${unit.title} of ${name}`, 'aria-valuetext': `${clock(points[at][0])}: ${values.flat().join(' ')}` };
  const plot = svg(
    'svg',
    { class: 'plot', viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: 'none', ...ariaAttributes, ...cursor(`cursor ${name}`, points, at, { from, to }) },
    svg('path', { class: 'grid', d: [0, HEIGHT / 2, HEIGHT].map((height) => `M0 ${height}H${WIDTH}`).join('') }),
    lines.map(({ column }, index) => svg('path', { class: `line line${index}`, d: path(points, column, x, y) })),
    cursorTime !== null && svg('path', { class: 'cursor', d: `M${x(points[at][0])} 0V${HEIGHT}` }),
  );
  const sample = (index) => svg('svg', { class: 'sample', viewBox: '0 0 18 8', 'aria-hidden': 'true' }, svg('path', { class: `line line${index}`, d: 'M1 4h16' }));
  return h(
    'figure',
    { class: 'chart', key: unit.title },
    h('figcaption', {}, unit.title, h('span', { class: 'quiet' }, clock(points[at][0]))),
    h('div', { class: 'scale', 'aria-hidden': 'true' }, [top, top / 2, 0].map((value) => h('span', {}, value ? unit.format(value) : '0'))),
    plot,
    timeAxis(from, to),
    h('ul', { class: 'legend' }, values.map(([label, value], index) => h('li', {}, sample(index), `${label} `, h('b', {}, value)))),
  );
}
