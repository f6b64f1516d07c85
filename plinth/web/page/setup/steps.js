// The questions of the pool wizard. Each step lists its fields, and stores the answers in a draft.

import { path, request, requestList } from '../api.js';
import { bytes, names } from '../format.js';
import { credentialField } from '../pages/encryption.js';
import { findingList } from '../pages/jobs.js';
import { atLeastOne, diskName, diskSize, disksField, offering, overwriteField, pairBySize } from '../pages/pickers.js';
import { refresh } from '../poll.js';
import { h, present } from '../ui/dom.js';
import { nameField } from '../ui/fields.js';
import { button } from '../ui/widgets.js';
import { inviteHost, TOKEN_FIELD } from './invite.js';
import { contains, sharedNetworks } from './networks.js';

/** @typedef {import('../ui/fields.js').Values} Values */

/**
 * @typedef {object} Step
 * @property {string} title
 * @property {(draft: Draft) => Child} intro
 * @property {(draft: Draft, values: Values) => Sparse<Field>} fields
 * @property {(draft: Draft, values: Values) => unknown} save Throws if the answers are invalid.
 */

/** No host name looks like these. */
const OTHER = '(other)';
const NONE = '(none)';

/** A pool to create, or an existing pool that gets a peer. */
export class Draft {
  layout = 'replicated';
  witness = '';
  tokenMs = 0;
  overwrite = false;
  /** @type {{credential?: string} | undefined} */
  encryption;
  /** @type {Api.ClusterNode | undefined} */
  peer;
  /** @type {string[]} */
  disks = [];
  /** @type {string[]} */
  peerDisks = [];
  /** @type {string[]} */
  addresses = [];

  /**
   * @param {Api.Nodes} nodes
   * @param {Api.Pool} [existing]
   */
  constructor(nodes, existing) {
    this.nodes = nodes;
    this.existing = existing;
    this.name = existing?.name ?? '';
  }

  get local() {
    return this.nodes.items[0];
  }

  /** The peer, unless the user has since chosen a layout without one. */
  get replica() {
    return this.layout === 'replicated' ? this.peer : undefined;
  }

  get steps() {
    return present([
      !this.existing && layoutStep,
      this.layout === 'replicated' && nodesStep,
      disksStep,
      this.layout !== 'single' && networkStep,
    ]);
  }

  /** @returns {import('../pages/jobs.js').Procedure} */
  get procedure() {
    const { name, disks, overwrite, encryption, replica } = this;
    const copies = replica
      ? { peer: replica.name, peer_disks: this.peerDisks, witness: this.witness || undefined, token_ms: this.tokenMs || undefined }
      : { shared: true };
    const failover = this.layout === 'single' ? undefined : { addresses: this.addresses, ...copies };

    return this.existing
      ? { path: path`pools/${name}/add-peer`, body: { failover, overwrite } }
      : { path: 'pools', body: { name, disks, overwrite, failover, encryption } };
  }

  /** @returns {Sparse<[string, Child]>} */
  get summary() {
    /** @type {(node: Api.ClusterNode, ids: string[]) => [string, Child]} */
    const diskRow = (node, ids) => [`Disks on ${node.name}`, names(node.disks.filter(({ id }) => ids.includes(id)).map(diskName))];

    return [
      ['Pool', this.name],
      this.encryption && [
        'Encrypted with',
        this.encryption.credential ? `the credential ${this.encryption.credential}` : 'a key on the system disks',
      ],
      !this.existing && diskRow(this.local, this.disks),
      this.replica && diskRow(this.replica, this.peerDisks),
      this.replica && !this.local.member && ['Witness', this.witness || 'none'],
      this.layout !== 'single' && ['Floating addresses', names(this.addresses)],
    ];
  }
}

/** @type {Step} */
const layoutStep = {
  title: 'Pool',
  intro: () => 'A pool turns disks into volumes for your hosts. Nothing is changed until you confirm the last step.',
  fields: ({ local }, values) => [
    {
      ...nameField('tank'),
      hint: 'Up to 15 lowercase letters, digits and dashes, starting with a letter.',
      attributes: { pattern: '[a-z][a-z0-9\\-]{0,14}' },
    },
    {
      name: 'layout',
      label: 'Protection',
      type: 'radios',
      value: 'replicated',
      choices: present([
        {
          value: 'replicated',
          label: 'Two nodes (recommended)',
          detail: 'Each node has a copy. The pool survives the loss of a disk or a node.',
        },
        { value: 'single', label: `Only ${local.name}`, detail: 'One copy and no failover. You can add a second node later.' },
        local.member && {
          value: 'shared',
          label: 'A shared disk',
          detail: 'All nodes reach the same disk, and any of them can serve it. This needs fencing.',
        },
      ]),
    },
    {
      name: 'encrypt',
      label: 'Encrypt',
      type: 'checkbox',
      value: values.flag('encrypt'),
      hint: 'This protects the data on disks that are stolen or disposed of, and in backups. You cannot change it later.',
    },
    values.flag('encrypt') && credentialField(),
  ],
  async save(draft, values) {
    Object.assign(draft, { name: values.text('name'), layout: values.text('layout') });
    draft.encryption = values.flag('encrypt') ? { credential: values.text('credential') || undefined } : undefined;

    // A pool whose creation was interrupted is not online yet.
    const pools = await requestList('pools');
    if (pools.some(({ name, usage }) => name === draft.name && usage)) throw new Error(`pool ${draft.name} already exists`);
  },
};

/** A list of nodes, and a field for one that is not listed. @type {(field: Field & {choices: Choice[]}, values: Values) => Sparse<Field>} */
function nodeFields(field, values) {
  const choices = [...field.choices, { value: OTHER, label: 'Another node' }];
  const typed = { name: `${field.name}_name`, label: 'Its host name or address', required: true };

  return [{ ...field, type: 'radios', required: true, choices }, values.text(field.name) === OTHER && typed];
}

/** @type {(values: Values, name: string) => string} */
function nodeAnswer(values, name) {
  const answer = values.text(name);
  if (answer === OTHER) return values.text(`${name}_name`);

  return answer === NONE ? '' : answer;
}

/** @type {(name: string) => Promise<Api.ClusterNode>} */
async function inspect(name) {
  /** @type {Api.ClusterNode} */
  const node = await request('GET', path`nodes/${name}`);
  if (node.error) throw new Error([`cannot use ${name}: ${node.error}`, ...node.findings.map(({ fix }) => fix)].join('\n'));

  return node;
}

/** @type {Step} */
const nodesStep = {
  title: 'Nodes',
  intro: ({ local }) => [
    `Invite a second node and a witness, and run the command that you get on each. Hosts that root on ${local.name} reaches over ssh need no invitation. `,
    button('Invite a host', () => inviteHost(!local.member)),
    button('Look for new nodes', () => refresh()),
  ],
  fields({ nodes, local }, values) {
    const members = nodes.items.slice(1).map(({ name, error }) => ({ value: name, label: name, detail: error ?? 'cluster member' }));
    const candidates = local.member ? members : nodes.suggestions.map((name) => ({ value: name, label: name }));
    const witnesses = [
      ...candidates.filter(({ value }) => value !== values.text('peer')),
      { value: NONE, label: 'No witness', detail: 'The review shows what this means for failover.' },
    ];
    const hint = 'A third node decides which copy continues if the two lose contact. It stores no data.';

    return [
      ...nodeFields({ name: 'peer', label: 'Node for the second copy', choices: candidates }, values),
      ...(local.member ? [] : nodeFields({ name: 'witness', label: 'Witness', choices: witnesses, hint }, values)),
      !local.member && TOKEN_FIELD,
    ];
  },
  async save(draft, values) {
    draft.witness = nodeAnswer(values, 'witness');
    draft.tokenMs = values.number('token');
    [draft.peer] = await Promise.all([inspect(nodeAnswer(values, 'peer')), draft.witness && inspect(draft.witness)]);
  },
};

/** @type {Step} */
const disksStep = {
  title: 'Disks',
  intro: ({ local, replica, existing }) => [
    replica ? 'Both nodes need the same number of disks. They are paired by size.' : 'Several disks add space, but no redundancy.',
    existing && ` The disks on ${local.name} have ${existing.disks.map(({ size_bytes }) => bytes(size_bytes)).join(', ')}.`,
    findingList([...local.findings, ...(replica?.findings ?? [])]),
  ],
  fields({ name, local, replica, existing }, values) {
    /** @param {Api.ClusterNode} node */
    const candidatesOn = (node) => offering(node, 'prepared', ({ pool }) => pool === name);

    return [
      !existing && disksField('disks', candidatesOn(local), 'checkboxes'),
      replica && disksField('peer_disks', candidatesOn(replica), 'checkboxes'),
      overwriteField(values, { disks: local, peer_disks: replica }),
    ];
  },
  save(draft, values) {
    const { local, replica, existing } = draft;
    draft.disks = existing ? [] : atLeastOne(values, 'disks', `disk on ${local.name}`);
    draft.overwrite = values.flag('overwrite');

    const sizes = existing?.disks.map(({ size_bytes }) => size_bytes) ?? draft.disks.map((id) => diskSize(local, id));
    draft.peerDisks = replica ? pairBySize(sizes, replica, values.list('peer_disks')) : [];
  },
};

/** @param {Api.Network} network */
const subnetOf = ({ address, prefix }) => `${address}/${prefix}`;

/** @type {Step} */
const networkStep = {
  title: 'Network',
  intro: () => [
    h(
      'p',
      {},
      'The pool needs an IP address of its own, which your hosts connect to. This floating address is always on the node that serves the pool. In a failover, it moves to the other node, and the hosts continue without a change.',
    ),
    h('p', {}, 'Select the network through which the hosts reach the nodes, or two for multipath.'),
  ],
  fields({ local, replica }, values) {
    const networks = sharedNetworks(local, replica);
    const choices = networks.map((network) => ({
      value: subnetOf(network),
      label: network.interface,
      detail: `${subnetOf(network)} · MTU ${network.mtu}`,
    }));

    const addresses = networks
      .filter((network) => values.list('networks').includes(subnetOf(network)))
      .map((network) => ({
        name: `address ${subnetOf(network)}`,
        label: `Floating address on ${network.interface}`,
        required: true,
        hint: `A free address in the subnet of ${subnetOf(network)}. It must not be a node's own, or one that DHCP can assign.`,
      }));
    return [
      { name: 'networks', label: 'Storage networks', type: 'checkboxes', choices, empty: 'The nodes have no network in common.' },
      ...addresses,
    ];
  },
  save(draft, values) {
    const chosen = atLeastOne(values, 'networks', 'network');

    draft.addresses = draft.local.networks
      .filter((network) => chosen.includes(subnetOf(network)))
      .map((network) => {
        const [address] = values.text(`address ${subnetOf(network)}`).split('/');
        if (!contains(network, address))
          throw new Error(`invalid address "${address}": expected one in the subnet of ${subnetOf(network)}`);

        return `${address}/${network.prefix}`;
      });
  },
};

export const STEPS = [layoutStep, nodesStep, disksStep, networkStep];
