// The forms that create, change, map and delete volumes.

import { path, request } from '../api.js';
import { exactSize, names, plural } from '../format.js';
import { load } from '../poll.js';
import { go, href } from '../route.js';
import { choose, chosen } from '../store.js';
import { nameField } from '../ui/fields.js';
import { confirmDeletion, confirmationField, forEachRow, openForm } from '../ui/form.js';
import { copyable, quiet, segments, whenLoaded } from '../ui/widgets.js';
import { atLeastOne, hostsField, poolField } from './pickers.js';

/** @type {Record<string, string>} */
const SYSTEMS = { plinth: 'Linux with Plinth', linux: 'Other Linux', windows: 'Windows', esxi: 'ESXi', proxmox: 'Proxmox VE' };

/** @type {Field} */
const RESERVE_FIELD = {
  name: 'reserved',
  label: 'Reserve its full size',
  type: 'checkbox',
  hint: 'Other volumes cannot take the space that it still needs.',
};

/** @param {{pool: string, name: string}} volume */
export const volumePath = ({ pool, name }) => path`pools/${pool}/volumes/${name}`;

/** @param {{pool: string, name: string}} object */
export const fullName = ({ pool, name }) => `${pool}/${name}`;

/** @type {(volume: Api.Volume) => () => DialogContent} */
export const connectionDialog = (volume) => () => {
  const hosts = volume.mappings.map(({ host }) => [host, host]);
  const [host] = hosts.find(([name]) => name === chosen('connection-host', '')) ?? hosts[0];

  /** @type {Loaded<{system: string, commands: string}[]>} */
  const steps = load(`${volumePath(volume)}/connection?${new URLSearchParams({ host })}`, 60000);

  const body = whenLoaded(steps, (all) => {
    const shown = all.find(({ system }) => system === chosen('system', 'plinth')) ?? all[0];
    const systems = Object.entries(SYSTEMS).filter(([name]) => all.some(({ system }) => system === name));
    return [
      hosts.length > 1 && segments('Host', hosts, host, (name) => choose('connection-host', name)),
      segments('Operating system', systems, shown.system, (system) => choose('system', system)),
      copyable('Run on the host', shown.commands),
      quiet('Replace the words in capitals, such as SECRET.'),
    ];
  });
  return { title: `Connect to ${volume.name}`, wide: true, body };
};

/** Creates a volume and opens its page. @type {(pool: string, body: object) => Promise<void>} */
async function create(pool, body) {
  /** @type {Api.Volume} */
  const volume = await request('POST', path`pools/${pool}/volumes`, { ...body, fail_if_exists: true });
  go('volumes', pool, volume.name);
}

export const newVolume = () =>
  openForm({
    title: 'New volume',
    action: 'Create',
    fields: () => [
      nameField(),
      {
        name: 'size',
        label: 'Size',
        required: true,
        placeholder: '100 GiB',
        hint: 'It takes space only as hosts write to it, and can grow later.',
      },
      poolField(),
      hostsField(),
      RESERVE_FIELD,
    ],
    submit: (values) =>
      create(values.text('pool'), {
        name: values.text('name'),
        size_bytes: values.size('size'),
        hosts: values.list('hosts'),
        reserved: values.flag('reserved'),
      }),
  });

/** @type {(pool: string, source: string) => void} */
export const cloneVolume = (pool, source) =>
  openForm({
    title: `Clone ${source}`,
    action: 'Clone',
    intro: 'A clone is a writable copy. It is ready immediately, and takes space only for what changes.',
    fields: () => [nameField('', 'Name of the clone'), hostsField()],
    submit: (values) => create(pool, { name: values.text('name'), source, hosts: values.list('hosts') }),
  });

/** A form omits unchanged fields, so that it does not undo what others have changed meanwhile. @type {<T>(value: T, old: T) => T | undefined} */
const ifChanged = (value, old) => (value === old ? undefined : value);

/** @param {Api.Volume} volume */
export const editVolume = (volume) =>
  openForm({
    title: `Edit ${volume.name}`,
    action: 'Save',
    fields: () => [
      {
        name: 'size',
        label: 'Size',
        required: true,
        value: exactSize(volume.size_bytes),
        hint: 'A volume can grow while it is in use. It cannot shrink.',
      },
      { name: 'iops', label: 'IOPS limit', type: 'number', value: volume.limits.iops || '', placeholder: 'none', attributes: { min: 0 } },
      { name: 'rate', label: 'Throughput limit per second', value: exactSize(volume.limits.bytes_per_second), placeholder: 'none' },
      { ...RESERVE_FIELD, value: volume.reserved },
    ],
    submit: (values) =>
      request('PATCH', volumePath(volume), {
        size_bytes: ifChanged(values.size('size'), volume.size_bytes),
        iops: ifChanged(values.number('iops'), volume.limits.iops),
        bytes_per_second: ifChanged(values.size('rate'), volume.limits.bytes_per_second),
        reserved: ifChanged(values.flag('reserved'), volume.reserved),
      }),
  });

/** @param {Api.Volume} volume */
export const renameVolume = (volume) =>
  openForm({
    title: `Rename ${volume.name}`,
    action: 'Rename',
    intro: 'Hosts keep their access. Proxmox VE and Kubernetes find their volumes by name, so do not rename those.',
    fields: () => [nameField(volume.name)],
    async submit(values) {
      await request('POST', `${volumePath(volume)}/rename`, { name: values.text('name'), wwn: volume.wwn });
      go('volumes', volume.pool, values.text('name'));
    },
  });

/** @param {Api.Volume} volume */
export const labelLines = ({ labels = {} }) => Object.entries(labels).map(([key, value]) => `${key}=${value}`);

/** @param {Api.Volume} volume */
export const editLabels = (volume) =>
  openForm({
    title: `Labels of ${volume.name}`,
    action: 'Save',
    fields: () => [
      {
        name: 'labels',
        label: 'One KEY=VALUE on each line',
        type: 'textarea',
        value: labelLines(volume).join('\n'),
        placeholder: 'owner=ann',
      },
    ],
    submit(values) {
      /** @type {Map<string, string | null>} */
      const labels = new Map(Object.keys(volume.labels ?? {}).map((key) => [key, null]));
      for (const line of values
        .text('labels')
        .split(/\s*\n\s*/)
        .filter(Boolean)) {
        const [key, ...value] = line.split('=');
        if (value.length === 0) throw new Error(`invalid label "${line}": expected KEY=VALUE`);
        labels.set(key.trim(), value.join('=').trim());
      }

      const changes = [...labels].filter(([key, value]) => value !== volume.labels?.[key]);
      return request('PATCH', volumePath(volume), { labels: Object.fromEntries(changes) });
    },
  });

/** @param {Api.Volume[]} volumes */
export const mapVolumes = (volumes) =>
  openForm({
    title: `Map ${volumes.length === 1 ? volumes[0].name : plural(volumes.length, 'volume')}`,
    action: 'Map',
    intro: 'Mount a volume on only one host at a time, unless it has a cluster file system.',
    fields: () => [hostsField('Hosts and groups'), { name: 'read_only', label: 'Read-only', type: 'checkbox' }],
    submit: forEachRow(volumes, fullName, async (volume, values) => {
      for (const host of atLeastOne(values, 'hosts', 'host')) {
        await request('PUT', volumePath(volume) + path`/mappings/${host}`, { read_only: values.flag('read_only') });
      }
    }),
  });

/** @type {(volume: Api.Volume, mappings: Api.Mapping[]) => void} */
export const unmapVolume = (volume, mappings) =>
  openForm({
    title: `Unmap ${volume.name}`,
    action: 'Unmap',
    danger: true,
    warning: `Access ends immediately for ${names(mappings.map(({ host }) => host))}. Unmount the volume there first.`,
    submit: forEachRow(
      mappings,
      ({ host }) => host,
      ({ host }) => request('DELETE', volumePath(volume) + path`/mappings/${host}`),
    ),
  });

/** @param {Api.Volume[]} volumes */
export function deleteVolumes(volumes) {
  const snapshots = volumes.reduce((sum, volume) => sum + volume.snapshots, 0);
  const isOne = volumes.length === 1;

  confirmDeletion({
    noun: 'volume',
    rows: volumes,
    nameOf: fullName,
    warning: `This destroys all data of ${isOne ? 'the volume' : 'these volumes'}${snapshots > 0 ? `, and ${plural(snapshots, 'snapshot')}` : ''}. It cannot be undone.`,
    fields: () => [confirmationField(isOne ? volumes[0].name : 'delete')],
    async remove(volume) {
      await request('DELETE', volumePath(volume) + path`?snapshots=${String(volume.snapshots > 0)}&wwn=${volume.wwn}`);
      if (location.hash === href('volumes', volume.pool, volume.name)) go('volumes');
    },
  });
}
