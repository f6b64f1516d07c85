// The event timeline, newest first.

import { h } from './dom.js';
import { byName, clock, day } from './format.js';
import { grouped, paged } from './lists.js';
import { mark } from './marks.js';
import { choose, chosen, store } from './store.js';
import { names, note, quiet, select } from './widgets.js';

const KINDS = {
  action: 'Actions',
  balancer: 'Load balancer',
  daemon: 'Daemons',
  fence: 'Fencing',
  file_system: 'File systems',
  replica: 'Replicas',
  service: 'Services',
  session: 'Sessions',
  view: 'Membership',
};

/** Identical events from several hosts within this window are shown once. */
const MERGE_WINDOW_MS = 3000;

function merged(events) {
  const [all, last] = [[], new Map()];
  for (const event of events) {
    const same = last.get(event.text);
    if (same && !event.user && same.at_ms - event.at_ms < MERGE_WINDOW_MS && !same.machines.includes(event.machine)) {
      same.machines.push(event.machine);
    } else {
      all.push({ ...event, machines: [event.machine] });
      last.set(event.text, all.at(-1));
    }
  }
  return all;
}

function line({ at_ms, level, text, machine, machines, user }) {
  const time = h('time', { datetime: new Date(at_ms).toISOString() }, clock(at_ms));
  const who = quiet(user ? `· ${user} on ${machine}` : `· ${names(machines.toSorted(byName))}`);
  return h('li', { key: `${at_ms} ${machine} ${text}` }, time, mark(level), h('span', {}, text, ' ', who));
}

const days = (events) =>
  [...grouped(events, ({ at_ms }) => day(at_ms))].map(([date, dayEvents]) => [
    h('h3', { class: 'day', key: date }, date),
    h('ol', { class: 'events', key: date }, dayEvents.map(line)),
  ]);

function draw() {
  const failure = store.failures.events && !store.failures.overview && note('warn', `Not up to date: ${store.failures.events}`);
  if (!store.events) return failure || h('p', { class: 'empty' }, 'Loading…');
  const kind = chosen('events', 'all');
  const events = store.events.events.filter((event) => kind === 'all' || event.kind === kind || (kind === 'trouble' && event.level !== 'ok'));
  const list = paged({ name: 'events', what: 'events', size: 25, inOrder: true }, merged(events), days);
  return [failure, list, events.length === 0 && h('p', { class: 'empty' }, 'No matching events.')];
}

const options = [['all', 'All events'], ['trouble', 'Problems only'], ...Object.entries(KINDS)];

export const timeline = {
  id: 'timeline',
  title: 'Timeline',
  tools: () => select('Show', options, chosen('events', 'all'), (kind) => choose('events', kind)),
  draw,
};
