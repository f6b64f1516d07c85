// The health summary at the top: the overall status and the list of problems.

import { h } from './dom.js';
import { why } from './explain.js';
import { plural } from './format.js';
import { grouped, paged } from './lists.js';
import { mark } from './marks.js';
import { isStale, store } from './store.js';
import { names, quiet } from './widgets.js';

export const verdictLevel = () => (store.overview && !isStale() ? store.overview.level : 'unknown');

/** Merges identical problems from several hosts. */
const distinct = (problems) =>
  [...grouped(problems, ({ text }) => text).values()].map((same) => ({ ...same[0], machines: [...new Set(same.flatMap(({ machines }) => machines))] }));

function summarize({ level, problems: all }) {
  const problems = distinct(all);
  const faults = problems.filter((problem) => problem.level === 'bad').length;
  const warnings = problems.length - faults;
  if (level === 'ok' && problems.length === 0) return 'No problems';
  return [faults && plural(faults, 'fault'), warnings && plural(warnings, 'warning')].filter(Boolean).join(', ') || 'Degraded';
}

export function headline() {
  if (isStale()) return 'The current state is unknown';
  return store.overview ? summarize(store.overview) : 'Loading…';
}

function problem({ level, text, machines, explain }) {
  const content = [text, ' ', machines.length > 0 && [quiet(`(${names(machines)})`), ' '], explain && why(explain, text)];
  // Strip numbers from the key, so that a problem keeps its element while its counters change.
  return h('li', { key: text.replace(/\b\d[\d.]*/g, '') }, mark(level), h('span', {}, content));
}

export function verdict() {
  const { overview } = store;
  const detail = overview && (isStale() ? `Last known state: ${summarize(overview).toLowerCase()}.` : 'Click any state below for an explanation.');
  const list = (shown) => h('ul', { class: 'problems' }, shown.map(problem));
  return [
    h('div', { class: 'head' }, mark(verdictLevel()), h('h1', { id: 'headline' }, headline()), quiet(detail)),
    overview?.problems.length > 0 && paged({ name: 'problems', what: 'problems', size: 8 }, distinct(overview.problems), list),
  ];
}
