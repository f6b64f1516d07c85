// The event timeline, newest first.

import { clock, day, names } from '../format.js';
import { load } from '../poll.js';
import { choose, chosen } from '../store.js';
import { h } from '../ui/dom.js';
import { mark } from '../ui/marks.js';
import { quiet, select, whenLoaded } from '../ui/widgets.js';
import { paged } from './lists.js';

/** @typedef {Api.TimelineEvent & {machines: string[]}} MergedEvent */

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

/** Identical events from several nodes within this window are shown once. */
const MERGE_WINDOW_MS = 3000;

/** @param {Api.TimelineEvent[]} events */
function merged(events) {
  /** @type {MergedEvent[]} */
  const all = [];
  const last = new Map();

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

/** @param {MergedEvent} event */
function line({ at_ms, level, text, machine, machines, user }) {
  const time = h('time', { datetime: new Date(at_ms).toISOString() }, clock(at_ms));
  const who = quiet(user ? `· ${user} on ${machine}` : `· ${names(machines)}`);
  return h('li', { key: `${at_ms} ${machine} ${text}` }, time, mark(level), h('span', {}, text, ' ', who));
}

/** @param {MergedEvent[]} events */
const days = (events) =>
  [...Map.groupBy(events, ({ at_ms }) => day(at_ms))].map(([date, dayEvents]) => [
    h('h3', { class: 'day', key: date }, date),
    h('ol', { class: 'events', key: date }, dayEvents.map(line)),
  ]);

/** @param {{events: Api.TimelineEvent[]}} reply */
function eventList(reply) {
  const kind = chosen('events', 'all');
  const events = reply.events.filter((event) => kind === 'all' || event.kind === kind || (kind === 'trouble' && event.level !== 'ok'));
  const list = paged({ name: 'events', what: 'events', size: 25, inOrder: true }, merged(events), days);
  return [list, events.length === 0 && h('p', { class: 'empty' }, 'No matching events.')];
}

const options = [['all', 'All events'], ['trouble', 'Problems only'], ...Object.entries(KINDS)];

/** @type {Section} */
export const timeline = {
  id: 'timeline',
  title: 'Timeline',
  tools: () => select('Show', options, chosen('events', 'all'), (kind) => choose('events', kind)),
  draw: () => whenLoaded(load('events', 3000), eventList),
};
