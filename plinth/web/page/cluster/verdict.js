// The health summary at the top: the overall status and the list of problems.

import { names, plural } from '../format.js';
import { isStale, store } from '../store.js';
import { h } from '../ui/dom.js';
import { levelOf, mark } from '../ui/marks.js';
import { message } from '../ui/message.js';
import { quiet } from '../ui/widgets.js';
import { why } from './explain.js';
import { paged } from './lists.js';

const verdictLevel = () => (store.overview && !isStale() ? store.overview.level : 'unknown');

/** Merges identical problems from several nodes. @param {Api.Problem[]} problems */
const distinct = (problems) =>
  [...Map.groupBy(problems, ({ text }) => text).values()].map((same) => ({
    ...same[0],
    machines: [...new Set(same.flatMap(({ machines }) => machines))],
  }));

/** @param {Api.Overview} overview */
function summarize({ level, problems: all }) {
  const problems = distinct(all);
  const faults = problems.filter((one) => one.level === 'bad').length;
  const warnings = problems.length - faults;
  if (level === 'ok' && problems.length === 0) return 'No problems';
  return [faults && plural(faults, 'fault'), warnings && plural(warnings, 'warning')].filter(Boolean).join(', ') || 'Degraded';
}

function headline() {
  if (isStale()) return 'The current state is unknown';
  return store.overview ? summarize(store.overview) : 'Loading…';
}

/** @param {Api.Problem} problem */
function problem({ level, text, machines, explain }) {
  const content = [message(text), ' ', machines.length > 0 && [quiet(`(${names(machines)})`), ' '], explain && why(explain, text)];
  // Strip numbers from the key, so that a problem keeps its element while its counters change.
  return h('li', { key: text.replace(/\b\d[\d.]*/g, '') }, mark(level), h('span', {}, content));
}

export function verdict() {
  const { overview } = store;
  const detail =
    overview && (isStale() ? `Last known state: ${summarize(overview).toLowerCase()}.` : 'Click any state below for an explanation.');
  /** @param {Api.Problem[]} shown */
  const list = (shown) => h('ul', { class: 'problems' }, shown.map(problem));
  return h(
    'section',
    { id: 'verdict', class: `banner ${levelOf(verdictLevel())}`, tabindex: -1, 'aria-labelledby': 'headline' },
    h('div', { class: 'head' }, mark(verdictLevel()), h('h2', { id: 'headline' }, headline()), quiet(detail)),
    overview && overview.problems.length > 0 && paged({ name: 'problems', what: 'problems', size: 8 }, distinct(overview.problems), list),
  );
}
