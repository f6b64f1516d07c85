// iSCSI targets with their LUNs and sessions.

import { bytes, names, plural } from '../format.js';
import { store } from '../store.js';
import { fold, quiet, status } from '../ui/widgets.js';
import { state } from './explain.js';
import { graphs } from './graphs.js';
import { item, paged, table } from './lists.js';

/** @type {PlainColumn<Api.Target['units'][number]>[]} */
const unitColumns = [
  ['LUN', ({ lun }) => `LUN ${lun}`, 'whole'],
  ['State', ({ online }) => (online ? status('ok', 'online') : status('bad', 'offline')), 'bare'],
  ['Size', ({ size_bytes }) => bytes(size_bytes), 'number'],
  ['Backing store', ({ path }) => path, 'rest'],
];

/** @type {PlainColumn<ReturnType<typeof withNodes>[number]>[]} */
const sessionColumns = [
  ['Initiator', ({ initiator }) => initiator],
  ['From', ({ addresses, node }) => [names(addresses), node && quiet(` ${node}`)]],
  ['Session', ({ id }) => id, 'number'],
];

/** Looks up each session's node by address, because an initiator name rarely identifies it. @param {Api.Target['sessions']} sessions */
function withNodes(sessions) {
  const nodes = new Map(store.overview?.machines.flatMap(({ name, addresses }) => addresses.map((address) => [address, name])));
  return sessions.map((session) => ({ ...session, node: nodes.get(session.addresses[0]) }));
}

/** @type {(target: Api.Target, index: number, all: Api.Target[]) => Child} */
function one(target, _index, all) {
  const { name, machine, portals, units, sessions } = target;
  const key = `${name} on ${machine}`;
  /** @type {<Row extends object>(what: string, columns: PlainColumn<Row>[], rows: Row[], keyOf: (row: Row) => number) => Child} */
  const list = (what, columns, rows, keyOf) => {
    const content = () =>
      paged({ name: `${what} ${key}`, what: `${what}s of ${name}` }, rows, (shown) => table(`${what}s of ${key}`, columns, shown, keyOf));
    return rows.length > 0 && fold(`${what} ${key}`, plural(rows.length, what), content, all.length === 1 || target.level !== 'ok');
  };
  const label = target.level === 'ok' ? 'ready' : 'LUN offline';
  return item(
    { key, name, state: state(target, key, label), facts: [`on ${machine}`, portals.join(', '), sessions.length === 0 && 'no sessions'] },
    list(
      'LUN',
      unitColumns,
      units.map((unit) => ({ ...unit, level: unit.online ? 'ok' : 'bad' })),
      ({ lun }) => lun,
    ),
    list('session', sessionColumns, withNodes(sessions), ({ id }) => id),
  );
}

/** @type {Section} */
export const targets = {
  id: 'targets',
  title: 'Targets',
  entries: (overview) => overview.targets,
  summary: ({ targets: all }) =>
    plural(
      all.reduce((sum, target) => sum + target.sessions.length, 0),
      'session',
    ),
  draw: ({ targets: all }) => [
    graphs('target', true),
    paged({ name: 'targets', what: 'targets', size: 8 }, all, (shown) => shown.map(one)),
  ],
};
