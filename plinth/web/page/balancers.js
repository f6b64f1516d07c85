// The load balancer's virtual services. Each may have several directors, which check the real servers for themselves.

import { state } from './explain.js';
import { count, plural } from './format.js';
import { graphs } from './graphs.js';
import { grouped, paged, table } from './lists.js';
import { worst, worstFirst } from './marks.js';
import { fold, item, names, status } from './widgets.js';

const connections = (servers) => servers.reduce((sum, server) => sum + server.connections, 0);

function stateOf(director, subject) {
  const up = director.servers.filter((server) => server.up).length;
  return state(director, subject, `${up} of ${plural(director.servers.length, 'server')} up`);
}

function servers(directors) {
  const views = directors.flatMap(({ machine, servers: all }) => all.map((server) => ({ ...server, machine })));
  return [...grouped(views, ({ address }) => address)].map(([address, seen]) => {
    const downFor = seen.filter(({ up }) => !up).map(({ machine }) => machine);
    const [level, word] = downFor.length === 0 ? ['ok', 'up'] : downFor.length === seen.length ? ['bad', 'down'] : ['warn', 'in doubt'];
    const weight = Math.max(...seen.map((server) => server.weight));
    return { address, level, word, downFor, weight, connections: connections(seen) };
  });
}

const serverColumns = [
  ['Server', ({ address }) => address],
  ['State', ({ level, word }) => status(level, word), 'bare'],
  ['Down for', ({ level, downFor }) => level === 'warn' && names(downFor)],
  ['Weight', ({ weight }) => count(weight), 'number'],
  ['Connections', (server) => count(server.connections), 'number'],
];

const directorColumns = [
  ['Director', ({ machine }) => machine],
  ['State', (director) => stateOf(director, `${director.name} on ${director.machine}`), 'bare'],
  ['Connections', (director) => count(connections(director.servers)), 'number'],
];

function one({ name, directors }) {
  const [shown] = directors.toSorted(worstFirst);
  const real = servers(directors);
  const facts = [`scheduler ${shown.scheduler}`, plural(connections(real), 'connection')];
  const serverTable = (some) => table(`Servers of ${name}`, serverColumns, some, ({ address }) => address);
  const directorTable = () => table(`Directors of ${name}`, directorColumns, directors, ({ machine }) => machine);
  return item(
    { name, state: stateOf(shown, name), facts },
    real.length > 0 && paged({ name: `servers ${name}`, what: `servers of ${name}` }, real, serverTable),
    fold(`directors ${name}`, `Configured on ${names(directors.map(({ machine }) => machine))}`, directorTable),
  );
}

const virtual = (all) => [...grouped(all, ({ name }) => name)].map(([name, directors]) => ({ name, directors, level: worst(directors) }));

export const balancers = {
  id: 'balancers',
  title: 'Load balancer',
  things: (overview) => overview.balancers,
  draw: ({ balancers: all }) => [
    paged({ name: 'balancers', what: 'virtual services', size: 6 }, virtual(all), (shown) => shown.map(one)),
    graphs('balancer'),
  ],
};
