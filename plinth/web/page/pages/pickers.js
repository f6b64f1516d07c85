// Form fields that list what exists: pools, volumes, hosts and disks.

import { loadHosts, loadVolumes, onlinePools } from '../data.js';
import { byName, bytes, plural } from '../format.js';
import { present } from '../ui/dom.js';
import { choicesOf } from '../ui/fields.js';

/** @typedef {import('../ui/fields.js').Values} Values */

/** @type {Record<string, string>} */
export const DISK_STATES = {
  free: 'empty',
  has_data: 'contains data',
  in_use: 'in use',
  prepared: 'prepared by an earlier attempt',
  own: 'holds a copy of this pool',
  too_small: 'too small',
  unreadable: 'unreadable',
  missing: 'missing',
};

/** The space that a volume without a reservation can still get. @param {Api.Usage} usage */
export const freeBytes = ({ size_bytes, used_bytes, reserved_bytes }) => Math.max(0, size_bytes - used_bytes - reserved_bytes);

/** A missing disk has no path. @param {Api.NodeDisk} disk */
export const diskName = ({ id, path }) => path ?? id;

/** @returns {Field} */
export function poolField() {
  const choices = onlinePools().map(({ name, usage }) => ({
    value: name,
    label: `${name} (${bytes(usage && freeBytes(usage))} free)`,
  }));
  return { name: 'pool', label: 'Pool', type: 'select', required: true, choices };
}

/** The pool in `poolField`, also before the user has touched the form. @param {Values} values */
export const chosenPool = (values) => values.text('pool') || onlinePools()[0]?.name;

/** The volumes of one dialog. A name keeps the ID with which it first appeared, so a request fails if another volume has taken it. */
export class VolumePicker {
  /** @type {Map<string, string | undefined>} */
  #ids = new Map();

  /** @type {(pool: string | undefined, value?: string[]) => Field} */
  field(pool, value = []) {
    const { data, error } = pool ? loadVolumes(pool) : {};
    for (const { name, id } of data ?? []) {
      if (!this.#ids.has(`${pool}/${name}`)) this.#ids.set(`${pool}/${name}`, id);
    }

    const choices = choicesOf((data ?? []).map(({ name }) => name).sort(byName));
    const empty = data ? 'This pool has no volumes.' : (error?.message ?? 'Loading…');
    const hint = 'They are captured at the same instant.';
    return {
      name: 'volumes',
      label: 'Volumes',
      type: 'checkboxes',
      value,
      choices,
      empty,
      hint,
      attributes: { key: `volumes of ${pool}` },
    };
  }

  /** @type {(pool: string, volumes: string[]) => (Api.Revision & {name: string})[]} */
  identify(pool, volumes) {
    return volumes.map((name) => ({ name, id: this.#ids.get(`${pool}/${name}`) }));
  }
}

/** @type {(values: Values, name: string, noun: string) => string[]} */
export function atLeastOne(values, name, noun) {
  const list = values.list(name);
  if (list.length === 0) throw new Error(`select at least one ${noun}`);

  return list;
}

/** @type {(label?: string) => Field} */
export function hostsField(label = 'Map to') {
  const { data, error } = loadHosts();
  const hosts = data ?? [];
  const groups = [...new Set(hosts.flatMap((host) => host.groups))];

  const choices = [
    ...choicesOf(groups.sort(byName)).map((choice) => ({ ...choice, detail: 'group' })),
    ...hosts
      .toSorted((a, b) => byName(a.name, b.name))
      .map(({ name, initiators }) => ({ value: name, label: name, detail: initiators[0] })),
  ];
  const empty = data ? 'There are no hosts yet. Add one on the Hosts page.' : (error?.message ?? 'Loading…');
  return { name: 'hosts', label, type: 'checkboxes', choices, empty };
}

/** @param {Api.NodeDisk} disk */
const isUsable = ({ state }) => ['free', 'has_data', 'prepared', 'own'].includes(state);

/** Gives some disks that are in use another state, so that they can be selected. @type {(node: Api.ClusterNode, state: string, applies: (disk: Api.NodeDisk) => boolean) => Api.ClusterNode} */
export const offering = (node, state, applies) => ({
  ...node,
  disks: node.disks.map((disk) => (disk.state === 'in_use' && applies(disk) ? { ...disk, state } : disk)),
});

/** @type {(disk: Api.NodeDisk, member: Api.PoolDisk) => boolean} */
export const isSameDisk = ({ id, path }, member) => member.path === id || member.path === path;

/** Lists the usable disks first, and says why the others are not. @type {(name: string, node: Api.ClusterNode, type: string) => Field} */
export function disksField(name, node, type) {
  const disks = node.disks.toSorted((a, b) => Number(isUsable(b)) - Number(isUsable(a)) || byName(diskName(a), diskName(b)));
  const choices = disks.map((disk) => {
    const detail = present([bytes(disk.size_bytes), disk.model, disk.serial, DISK_STATES[disk.state] ?? disk.state, ...disk.uses]).join(
      ' · ',
    );
    return { value: disk.id, label: diskName(disk), detail, disabled: !isUsable(disk) };
  });

  const label = `${type === 'radios' ? 'New disk' : 'Disks'} on ${node.name}`;
  return { name, label, type, required: true, choices, empty: node.error ?? 'This node has no disks.' };
}

/** @type {(node: Api.ClusterNode, id: string) => number} */
export const diskSize = (node, id) => node.disks.find((disk) => disk.id === id)?.size_bytes ?? 0;

/**
 * Orders the disks `ids` of `peer` like the other node's `sizes`, because a pair holds only as much as its smaller disk.
 * @type {(sizes: number[], peer: Api.ClusterNode, ids: string[]) => string[]}
 */
export function pairBySize(sizes, peer, ids) {
  if (ids.length !== sizes.length) throw new Error(`select ${plural(sizes.length, 'disk')} on ${peer.name}, as on the other node`);

  const sortedIds = ids.toSorted((a, b) => diskSize(peer, a) - diskSize(peer, b));
  const sortedIndexes = [...sizes.keys()].sort((a, b) => sizes[a] - sizes[b]);
  return sizes.map((_, index) => sortedIds[sortedIndexes.indexOf(index)]);
}

/**
 * Makes the user agree to erase the selected disks that contain data. Selecting another such disk withdraws the agreement.
 * @type {(values: Values, nodesByField: Record<string, Api.ClusterNode | undefined>) => Field | false}
 */
export function overwriteField(values, nodesByField) {
  const doomed = Object.entries(nodesByField).flatMap(([field, node]) => {
    const disks = node?.disks.filter(({ id, state }) => state === 'has_data' && values.list(field).includes(id)) ?? [];
    return disks.map(({ path }) => `${path} on ${node?.name}`);
  });

  const label = `Destroy the data on ${doomed.join(', ')}`;
  return doomed.length > 0 && { name: 'overwrite', label, type: 'checkbox', required: true, attributes: { key: label } };
}
