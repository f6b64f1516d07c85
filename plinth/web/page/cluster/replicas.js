// Replicated devices, as each of their nodes sees them.

import { byteRate, bytes, duration, percent, plural } from '../format.js';
import { meter, quiet, tag } from '../ui/widgets.js';
import { actionButton } from './actions.js';
import { state } from './explain.js';
import { graphs } from './graphs.js';
import { item, paged, table } from './lists.js';

/** @type {(replica: Api.Replica, name: string) => Child} */
function progress({ sides }, name) {
  const side = sides.find((candidate) => candidate.progress);
  if (!side?.progress) return null;
  const { what, ratio, bytes_per_second, seconds_left } = side.progress;
  const left = seconds_left === null ? '' : `, ${duration(seconds_left)} left`;
  return meter(ratio, `${what} of ${name}`, `${what} ${percent(ratio)} at ${byteRate(bytes_per_second)}${left}`);
}

/** @type {(name: string) => PlainColumn<Api.ReplicaSide>[]} */
const columns = (name) => [
  ['Node', ({ machine }) => machine],
  ['Connection', (side) => [state(side, `${name} on ${side.machine}`, side.connection), side.suspended && tag('suspended', 'bad')], 'bare'],
  ['Role / peer', ({ role, peer_role }) => [role, quiet(` / ${peer_role}`)]],
  ['Disk / peer', ({ disk, peer_disk }) => [disk, quiet(` / ${peer_disk}`)]],
  ['Device', ({ device }) => device],
  ['Out of sync', ({ out_of_sync_bytes }) => bytes(out_of_sync_bytes), 'number'],
];

/** @param {Api.Replica} replica */
function one(replica) {
  const { resource, volume, size_bytes, sides } = replica;
  const name = `${resource}/${volume}`;
  const verifier = sides.find(({ connection }) => connection === 'Connected') ?? sides[0];
  const buttons = verifier && actionButton('Verify', `Verify ${resource}`, { kind: 'verify', machine: verifier.machine, resource });
  const head = { name, facts: [bytes(size_bytes), progress(replica, name)], buttons };
  return item(
    head,
    table(`Replicas of ${name}`, columns(name), sides, ({ machine }) => machine),
  );
}

/** @type {Section} */
export const replicas = {
  id: 'replicas',
  title: 'Replicas',
  entries: (overview) => overview.replicas,
  summary: (overview) => plural(overview.replicas.length, 'device'),
  draw: (overview) => [
    paged({ name: 'replicas', what: 'replicas', size: 6 }, overview.replicas, (shown) => shown.map(one)),
    graphs('replica'),
  ],
};
