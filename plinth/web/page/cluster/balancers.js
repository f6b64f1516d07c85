// The load balancer's virtual services. Each may have several directors, which run their own health checks.

import { count, names, plural } from '../format.js';
import { worst, worstFirst } from '../ui/marks.js';
import { fold, status } from '../ui/widgets.js';
import { state } from './explain.js';
import { graphs } from './graphs.js';
import { item, paged, table } from './lists.js';

/** @param {{connections: number}[]} list */
const connections = (list) => list.reduce((sum, server) => sum + server.connections, 0);

/** @type {(director: Api.Balancer, subject: string) => Child} */
function stateOf(director, subject) {
  const up = director.servers.filter((server) => server.up).length;
  return state(director, subject, `${up} of ${plural(director.servers.length, 'server')} up`);
}

/** @param {Api.Balancer[]} directors */
function servers(directors) {
  const views = directors.flatMap(({ machine, servers: all }) => all.map((server) => ({ ...server, machine })));
  return [...Map.groupBy(views, ({ address }) => address)].map(([address, reports]) => {
    const downFor = reports.filter(({ up }) => !up).map(({ machine }) => machine);
    const [level, label] =
      downFor.length === 0 ? ['ok', 'up'] : downFor.length === reports.length ? ['bad', 'down'] : ['warn', 'partly down'];
    const weight = Math.max(...reports.map((server) => server.weight));
    return { address, level, label, downFor, weight, connections: connections(reports) };
  });
}

/** @type {PlainColumn<ReturnType<typeof servers>[number]>[]} */
const serverColumns = [
  ['Real server', ({ address }) => address],
  ['State', ({ level, label }) => status(level, label), 'bare'],
  ['Reported down by', ({ level, downFor }) => level === 'warn' && names(downFor)],
  ['Weight', ({ weight }) => count(weight), 'number'],
  ['Connections', (server) => count(server.connections), 'number'],
];

/** @type {PlainColumn<Api.Balancer>[]} */
const directorColumns = [
  ['Director', ({ machine }) => machine],
  ['State', (director) => stateOf(director, `${director.name} on ${director.machine}`), 'bare'],
  ['Connections', (director) => count(connections(director.servers)), 'number'],
];

/** @param {{name: string, directors: Api.Balancer[]}} service */
function one({ name, directors }) {
  const [shown] = directors.toSorted(worstFirst);
  const real = servers(directors);
  const facts = [`scheduler ${shown.scheduler}`, plural(connections(real), 'connection')];
  /** @param {typeof real} some */
  const serverTable = (some) => table(`Real servers of ${name}`, serverColumns, some, ({ address }) => address);
  const directorTable = () => table(`Directors of ${name}`, directorColumns, directors, ({ machine }) => machine);
  return item(
    { name, state: stateOf(shown, name), facts },
    real.length > 0 && paged({ name: `servers ${name}`, what: `real servers of ${name}` }, real, serverTable),
    fold(`directors ${name}`, `Configured on ${names(directors.map(({ machine }) => machine))}`, directorTable),
  );
}

/** @param {Api.Balancer[]} all */
const virtual = (all) =>
  [...Map.groupBy(all, ({ name }) => name)].map(([name, directors]) => ({ name, directors, level: worst(directors) }));

/** @type {Section} */
export const balancers = {
  id: 'balancers',
  title: 'Load balancer',
  entries: (overview) => overview.balancers,
  draw: ({ balancers: all }) => [
    paged({ name: 'balancers', what: 'virtual services', size: 6 }, virtual(all), (shown) => shown.map(one)),
    graphs('balancer'),
  ],
};
