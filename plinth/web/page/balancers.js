// The load balancer's virtual services. Each may have several directors, which run their own health checks.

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
  return [...grouped(views, ({ address }) => address)].map(([address, reports]) => {
    const downFor = reports.filter(({ up }) => !up).map(({ machine }) => machine);
    const [level, label] = downFor.length === 0 ? ['ok', 'up'] : downFor.length === reports.length ? ['bad', 'down'] : ['warn', 'partly down'];
    const weight = Math.max(...reports.map((server) => server.weight));
    return { address, level, label, downFor, weight, connections: connections(reports) };
  });
}

const serverColumns = [
  ['Real server', ({ address }) => address],
  ['State', ({ level, label }) => status(level, label), 'bare'],
  ['Reported down by', ({ level, downFor }) => level === 'warn' && names(downFor)],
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
  const serverTable = (some) => table(`Real servers of ${name}`, serverColumns, some, ({ address }) => address);
  const directorTable = () => table(`Directors of ${name}`, directorColumns, directors, ({ machine }) => machine);
  return item(
    { name, state: stateOf(shown, name), facts },
    real.length > 0 && paged({ name: `servers ${name}`, what: `real servers of ${name}` }, real, serverTable),
    fold(`directors ${name}`, `Configured on ${names(directors.map(({ machine }) => machine))}`, directorTable),
  );
}

const virtual = (all) => [...grouped(all, ({ name }) => name)].map(([name, directors]) => ({ name, directors, level: worst(directors) }));

export const balancers = {
  id: 'balancers',
  title: 'Load balancer',
  entries: (overview) => overview.balancers,
  draw: ({ balancers: all }) => [
    paged({ name: 'balancers', what: 'virtual services', size: 6 }, virtual(all), (shown) => shown.map(one)),
    graphs('balancer'),
  ],
};
