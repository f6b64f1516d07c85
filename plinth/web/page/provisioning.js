// The navigation between views, and the frame around each provisioning list.

import { configuration } from './configuration.js';
import { h } from './dom.js';
import { count, sentence } from './format.js';
import { table } from './lists.js';
import { refresh } from './poll.js';
import { hosts } from './pool-hosts.js';
import { schedules, snapshots } from './pool-snapshots.js';
import { volumes } from './pool-volumes.js';
import { newPool, pools } from './pools.js';
import { PAGE_SIZE, VIEW_NAMES, cursors, cursorsKey, listPath, poolName, poolNames, search, viewName } from './route.js';
import { choose, store } from './store.js';
import { note, quiet, select } from './widgets.js';

const LISTS = { volumes, snapshots, schedules, hosts };

export function viewLinks() {
  if (poolNames().length === 0 && !viewName() && !store.session.superuser) return null;
  const link = (name) => h('a', { key: name, href: `#/${name}`, 'aria-current': (viewName() ?? 'status') === name && 'page' }, sentence(name));
  const isShown = (name) => name !== 'configuration' || (store.session.superuser && store.overview?.cluster);
  return ['status', ...VIEW_NAMES].filter(isShown).map(link);
}

function load(choice, value) {
  choose(choice, value);
  refresh();
}

function list(name, { columns, keyOf = (row) => row.name }) {
  const { page, failure } = store.list?.path === listPath() ? store.list : {};
  const first = cursors().length * PAGE_SIZE;
  const turn = (text, to) => h('button', { key: text, 'aria-disabled': !to && 'true', onclick: () => to && load(cursorsKey(), to) }, text);
  const oninput = (event) => load(`search ${name}`, event.target.value);
  const pager = [
    h('input', { type: 'search', value: search(), placeholder: 'Filter by name', 'aria-label': `Filter ${name}`, oninput }),
    page?.items.length > 0 && quiet(`${count(first + 1)}–${count(first + page.items.length)} of ${count(page.total)}`),
    turn('Previous', first > 0 && cursors().slice(0, -1)),
    turn('Next', page?.next && [...cursors(), page.next]),
  ];
  const rows = page?.items.length ? table(sentence(name), columns, page.items, keyOf) : h('p', { class: 'empty' }, page ? `No ${name}.` : 'Loading…');
  return [h('div', { class: 'pager' }, pager), failure ? note('bad', sentence(failure)) : rows];
}

export function provisioning() {
  const name = viewName();
  const card = (tools, ...body) => h('section', { class: 'card', key: name }, h('header', {}, h('h2', {}, sentence(name)), h('div', { class: 'tools' }, tools)), body);
  if (name === 'configuration') {
    const { page, failure } = store.list?.path === listPath() ? store.list : {};
    return page ? configuration(page) : card(null, failure ? note('bad', sentence(failure)) : h('p', { class: 'empty' }, 'Loading…'));
  }
  if (store.failures.pools) return card(null, note('bad', sentence(store.failures.pools)));
  if (!store.pools) return card(null, h('p', { class: 'empty' }, 'Loading…'));
  if (name === 'pools' || !poolName()) return card(newPool(), pools());
  const choice = name !== 'hosts' && select('Pool', poolNames().map((one) => [one, one]), poolName(), (one) => load('pool', one));
  return card([choice, LISTS[name].create(poolName())], list(name, LISTS[name]));
}
