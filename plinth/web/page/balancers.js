// The load balancer's virtual services and their real servers.

import { state } from './explain.js';
import { count, plural } from './format.js';
import { graphs } from './graphs.js';
import { paged, table } from './lists.js';
import { fold, item, status } from './widgets.js';

const columns = [
  ['Server', ({ address }) => address],
  ['State', ({ up }) => (up ? status('ok', 'up') : status('bad', 'down')), 'bare'],
  ['Weight', ({ weight }) => count(weight), 'number'],
  ['Connections', ({ connections }) => count(connections), 'number'],
];

function one(balancer, place, all) {
  const { name, machine, scheduler, servers } = balancer;
  const key = `${name} on ${machine}`;
  const word = `${servers.filter(({ up }) => up).length} of ${plural(servers.length, 'server')} up`;
  const facts = [`on ${machine}`, `scheduler ${scheduler}`, plural(servers.reduce((sum, server) => sum + server.connections, 0), 'connection')];
  const rated = servers.map((server) => ({ ...server, level: server.up ? 'ok' : 'bad' }));
  const list = () => paged({ name: `servers ${key}`, what: `servers of ${name}` }, rated, (shown) => table(`Servers of ${key}`, columns, shown, ({ address }) => address));
  // Directors that stand by have the same servers.
  const first = all.findIndex((other) => other.name === name) === place;
  return item({ key, name, state: state(balancer, key, word), facts }, servers.length > 0 && fold(`servers ${key}`, 'Servers', list, first));
}

export const balancers = {
  id: 'balancers',
  title: 'Load balancer',
  things: (overview) => overview.balancers,
  draw: ({ balancers: all }) => [paged({ name: 'balancers', what: 'virtual services', size: 6 }, all, (shown) => shown.map(one)), graphs('balancer')],
};
