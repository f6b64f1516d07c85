// The first thing to read: whether all is well, and if not, what is wrong.

import { h } from './dom.js';
import { why } from './explain.js';
import { plural } from './format.js';
import { grouped, paged } from './lists.js';
import { mark } from './marks.js';
import { isStale, known } from './store.js';
import { names, quiet } from './widgets.js';

export const verdictLevel = () => (known.overview && !isStale() ? known.overview.level : 'unknown');

/** What several machines say is one problem. */
const distinct = (problems) =>
  [...grouped(problems, ({ text }) => text).values()].map((same) => ({ ...same[0], machines: [...new Set(same.flatMap(({ machines }) => machines))] }));

function judged({ level, problems: all }) {
  const problems = distinct(all);
  const faults = problems.filter((problem) => problem.level === 'bad').length;
  const warnings = problems.length - faults;
  if (level === 'ok' && problems.length === 0) return 'All is well';
  return [faults && plural(faults, 'fault'), warnings && plural(warnings, 'warning')].filter(Boolean).join(', ') || 'Not all is well';
}

export function headline() {
  if (isStale()) return 'The present state is not known';
  return known.overview ? judged(known.overview) : 'Loading…';
}

function problem({ level, text, machines, explain }) {
  const said = [text, ' ', machines.length > 0 && [quiet(`(${names(machines)})`), ' '], explain && why(explain, text)];
  // Without its figures, a problem stays the same element while they count.
  return h('li', { key: text.replace(/\b\d[\d.]*/g, '') }, mark(level), h('span', {}, said));
}

export function verdict() {
  const { overview } = known;
  const detail = overview && (isStale() ? `Last heard: ${judged(overview).toLowerCase()}.` : 'Each state below is a button that explains it.');
  const list = (shown) => h('ul', { class: 'problems' }, shown.map(problem));
  return [
    h('div', { class: 'head' }, mark(verdictLevel()), h('h1', { id: 'headline' }, headline()), quiet(detail)),
    overview?.problems.length > 0 && paged({ name: 'problems', what: 'problems', size: 8 }, distinct(overview.problems), list),
  ];
}
