// A chart of lines over time. The pointer or the arrow keys choose the moment whose values the legend tells.

import { h, svg } from './dom.js';
import { clock } from './format.js';
import { choose, chosen } from './store.js';

/** The plot's own units; it is stretched to the room that it has. */
const [WIDTH, HEIGHT] = [1000, 100];
const TICKS_S = [30, 60, 120, 300, 600, 1200, 1800, 3600, 7200, 21600, 43200, 86400];

/** A round number at or above `value`, in units of `base`, whose half is round too. */
function ceiling(value, base) {
  const unit = base ** Math.max(0, Math.floor(Math.log(value) / Math.log(base)));
  const power = 10 ** Math.floor(Math.log10(value / unit));
  const round = [1, 2, 3, 4, 6, 8, 10].find((step) => step * power * unit >= value) * power;
  return (round >= 1000 ? base : round) * unit;
}

/** No line is drawn where there is no value, or over a time in which nothing was measured. */
function path(points, column, x, y) {
  const distance = (at) => (points[at] && points[at - 1] ? points[at][0] - points[at - 1][0] : 0);
  const isGap = (at) => distance(at) > 10000 && distance(at) > 4 * Math.max(distance(at - 1), distance(at + 1));
  const steps = points.map((point, at) => {
    if (point[column] === null) return '';
    const place = `${x(point[0]).toFixed(1)} ${y(point[column]).toFixed(1)}`;
    return at > 0 && points[at - 1][column] !== null && !isGap(at) ? `L${place}` : `M${place}h0`;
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

/** What makes a slider over the points of the plot. */
function cursor(name, points, at, { from, to }) {
  const go = (place) => choose(name, points[Math.max(0, Math.min(points.length - 1, place))][0]);
  const release = () => choose(name, null);
  const point = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    go(nearest(points, from + ((event.clientX - box.left) / box.width) * (to - from)));
  };
  const onkeydown = (event) => {
    const place = { ArrowLeft: at - 1, ArrowRight: at + 1, Home: 0, End: points.length }[event.key];
    if (place === undefined) return;
    event.preventDefault();
    if (place >= points.length) release();
    else go(place);
  };
  const range = { 'aria-valuemin': 0, 'aria-valuemax': points.length - 1, 'aria-valuenow': at };
  return { tabindex: 0, role: 'slider', ...range, onkeydown, onpointermove: point, onpointerleave: release, onblur: release };
}

const nearest = (points, time) =>
  points.reduce((best, [at], place) => (Math.abs(at - time) < Math.abs(points[best][0] - time) ? place : best), 0);

/** `points` are `[time, value...]`, one at least; a line is `{ label, column }`. Charts of one `name` have one cursor. */
export function chart({ name, unit, lines, points, from, to }) {
  const highest = points.reduce((most, point) => Math.max(most, ...lines.map(({ column }) => point[column] ?? 0)), unit.least);
  const top = ceiling(highest, unit.base);
  const x = (time) => ((time - from) / (to - from)) * WIDTH;
  const y = (value) => HEIGHT - (value / top) * HEIGHT;
  const held = chosen(`cursor ${name}`, null);
  const at = held === null ? points.length - 1 : nearest(points, held);
  const values = lines.map(({ label, column }) => [label, unit.format(points[at][column])]);
  const spoken = { 'aria-label': `${unit.title} of ${name}`, 'aria-valuetext': `${clock(points[at][0])}: ${values.flat().join(' ')}` };
  const plot = svg(
    'svg',
    { class: 'plot', viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: 'none', ...spoken, ...cursor(`cursor ${name}`, points, at, { from, to }) },
    svg('path', { class: 'grid', d: [0, HEIGHT / 2, HEIGHT].map((height) => `M0 ${height}H${WIDTH}`).join('') }),
    lines.map(({ column }, place) => svg('path', { class: `line line${place}`, d: path(points, column, x, y) })),
    held !== null && svg('path', { class: 'cursor', d: `M${x(points[at][0])} 0V${HEIGHT}` }),
  );
  const sample = (place) => svg('svg', { class: 'sample', viewBox: '0 0 18 8', 'aria-hidden': 'true' }, svg('path', { class: `line line${place}`, d: 'M1 4h16' }));
  return h(
    'figure',
    { class: 'chart', key: unit.title },
    h('figcaption', {}, unit.title, h('span', { class: 'quiet' }, clock(points[at][0]))),
    h('div', { class: 'scale', 'aria-hidden': 'true' }, [top, top / 2, 0].map((value) => h('span', {}, value ? unit.format(value) : '0'))),
    plot,
    timeAxis(from, to),
    h('ul', { class: 'legend' }, values.map(([label, value], place) => h('li', {}, sample(place), `${label} `, h('b', {}, value)))),
  );
}
