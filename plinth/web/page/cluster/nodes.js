// Quorum, the failover budget, and the list of nodes.

import { duration, latency, names, plural } from '../format.js';
import { inviteHost } from '../setup/invite.js';
import { isSuperuser } from '../store.js';
import { h } from '../ui/dom.js';
import { button, quiet, status, tag, tile } from '../ui/widgets.js';
import { actionButton } from './actions.js';
import { state } from './explain.js';
import { paged, table } from './lists.js';
import { maintenanceButton, siteButtons } from './site.js';

/** @type {Record<string, string>} */
const STATES = { unclean: 'failed, not fenced yet' };

/** @param {number} value */
const ms = (value) => latency(value / 1000);

/** @param {Api.Cluster} cluster */
function quorum(cluster) {
  const { votes, expected_votes, quorum_votes, quorate, may_lose, arbiter, budget } = cluster;
  const phases = Object.entries({
    detect: budget.detect_ms,
    agree: budget.agree_ms,
    delay: budget.delay_ms,
    fence: budget.fence_ms ?? 0,
  }).filter(([, time]) => time);
  const total = ms(phases.reduce((sum, [, time]) => sum + time, 0));
  const spare =
    may_lose !== null
      ? [plural(may_lose, 'node'), 'at the same time']
      : [plural(Math.max(0, votes - quorum_votes), 'vote'), 'before quorum is lost'];
  return h(
    'dl',
    { class: 'tiles' },
    tile(
      'Quorum',
      state(cluster, 'Quorum', quorate ? 'quorate' : 'not quorate'),
      `${votes} of ${expected_votes} votes, ${quorum_votes} needed`,
    ),
    quorate && tile('Can still lose', spare[0], spare[1]),
    tile(
      'Failover budget',
      budget.fence_ms === null ? `${total} + fence` : total,
      phases.map(([name, time]) => `${name} ${ms(time)}`.replaceAll(' ', '\u00a0')).join(', '),
    ),
    arbiter &&
      tile('Tie-breaker', status(arbiter.level, arbiter.level === 'ok' ? 'online' : 'offline'), [
        h('span', { class: 'device', title: arbiter.device }, arbiter.device),
        arbiter.state,
      ]),
  );
}

/** @param {Api.Machine} node */
function drain({ role, name, drained, state: membership }) {
  if (role !== 'node') return null;
  if (drained) return actionButton('Undrain', `Undrain ${name}`, { kind: 'undrain', node: name });
  return membership === 'member' && actionButton('Drain', `Drain ${name}`, { kind: 'drain', node: name });
}

/** @type {(here: string) => PlainColumn<Api.Machine>[]} */
const columns = (here) => [
  ['Node', ({ name, role }) => [name, role === 'storage' && tag('storage'), name === here && tag('this node')]],
  [
    'State',
    (machine) => [state(machine, machine.name, STATES[machine.state] ?? machine.state), machine.drained && tag('drained', 'warn')],
    'bare',
  ],
  ['Address', ({ addresses }) => addresses.join(', '), 'whole'],
  ['Votes', ({ votes }) => votes, 'number'],
  ['Round trip', ({ round_trip_us }) => round_trip_us !== null && latency(round_trip_us / 1e6), 'number'],
  ['Uptime', ({ uptime_s }) => uptime_s !== null && duration(uptime_s), 'number'],
  ['Version', ({ version }) => version, 'whole'],
  ['Fence methods', ({ fence_methods }) => fence_methods.join(', ')],
  ['If it fails', ({ if_lost }) => if_lost],
  ['Actions', (node) => [drain(node), maintenanceButton(node)], 'actions'],
];

/** @param {Api.Machine[]} all */
function unreachableNodes(all) {
  const silent = all.filter((machine) => machine.silent);
  /** @param {Api.Machine} node */
  const line = ({ name, silent: reason }) => h('li', { key: name }, `${name}: ${reason}`);
  const text = `No status from ${names(silent.map(({ name }) => name))}. Anything that runs there is not shown.`;
  return silent.length > 0 && h('div', { class: 'unheard' }, text, h('ul', { class: 'quiet' }, silent.map(line)));
}

/** @type {Section} */
export const nodes = {
  id: 'nodes',
  title: 'Nodes',
  entries: ({ machines: all, cluster }) => [...all, ...(cluster ? [cluster] : [])],
  summary({ machines: all, cluster }) {
    const voters = all.filter(({ role }) => role === 'node');
    const members = voters.filter((node) => node.state === 'member');
    return cluster ? `${members.length} of ${plural(voters.length, 'node')} in the cluster` : 'not in a cluster';
  },
  tools: ({ cluster }) =>
    cluster && [
      quiet(`view ${cluster.generation}, cluster.conf ${cluster.config_version}`),
      actionButton('Fence drill', 'Fence drill', { kind: 'drill' }),
      isSuperuser() && button('Invite a host', () => inviteHost(false)),
      siteButtons(),
    ],
  draw: ({ machines: all, cluster, machine }) => [
    cluster && quorum(cluster),
    paged({ name: 'nodes', what: 'nodes', size: 20 }, all, (shown) => table('Nodes', columns(machine), shown, ({ name }) => name)),
    unreachableNodes(all),
  ],
};
