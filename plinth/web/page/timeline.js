// What happened, the newest first.

import { h } from './dom.js';
import { clock, day } from './format.js';
import { grouped, paged } from './lists.js';
import { mark } from './marks.js';
import { choose, chosen, known } from './store.js';
import { note, quiet, select } from './widgets.js';

const KINDS = {
  action: 'Actions',
  daemon: 'Daemons',
  fence: 'Fencing',
  file_system: 'File systems',
  replica: 'Replicas',
  service: 'Services',
  session: 'Sessions',
  view: 'Membership',
};

function line({ at_ms, level, text, machine, user }) {
  const time = h('time', { datetime: new Date(at_ms).toISOString() }, clock(at_ms));
  const who = quiet(user ? `· ${user} on ${machine}` : `· ${machine}`);
  return h('li', { key: `${at_ms} ${machine} ${text}` }, time, mark(level), h('span', {}, text, ' ', who));
}

const days = (events) =>
  [...grouped(events, ({ at_ms }) => day(at_ms))].map(([date, those]) => [
    h('h3', { class: 'day', key: date }, date),
    h('ol', { class: 'events', key: date }, those.map(line)),
  ]);

function draw() {
  const failure = known.failures.events && !known.failures.overview && note('warn', `Not up to date: ${known.failures.events}`);
  if (!known.events) return failure || h('p', { class: 'empty' }, 'Loading…');
  const kind = chosen('events', 'all');
  const events = known.events.events.filter((event) => kind === 'all' || event.kind === kind || (kind === 'trouble' && event.level !== 'ok'));
  const list = paged({ name: 'events', what: 'events', size: 25, inOrder: true }, events, days);
  return [failure, list, events.length === 0 && h('p', { class: 'empty' }, 'No such events.')];
}

const options = [['all', 'Everything'], ['trouble', 'Trouble only'], ...Object.entries(KINDS)];

export const timeline = {
  id: 'timeline',
  title: 'Timeline',
  tools: () => select('Show', options, chosen('events', 'all'), (kind) => choose('events', kind)),
  draw,
};
