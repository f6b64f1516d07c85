// The forms that create, change, map and delete volumes.

import { ifSame, ifUnchanged, path, request } from '../api.js';
import { loadMirrors, loadSchedules } from '../data.js';
import { bytes, dateTime, exactRate, exactSize, names, plural } from '../format.js';
import { load, loadList } from '../poll.js';
import { go, href } from '../route.js';
import { choose, chosen } from '../store.js';
import { h, present } from '../ui/dom.js';
import { ifEdited, nameField } from '../ui/fields.js';
import { confirmDeletion, confirmationField, forEachRow, openForm } from '../ui/form.js';
import { copyable, quiet, segments, whenLoaded } from '../ui/widgets.js';
import { atLeastOne, hostsField, poolField } from './pickers.js';
import { trashWarning } from './trash.js';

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

/** The name of one volume, or the number of several. @param {Api.Volume[]} volumes */
export const subject = (volumes) => (volumes.length === 1 ? fullName(volumes[0]) : plural(volumes.length, 'volume'));

/** Names the volumes that a title only counts. @param {Api.Volume[]} volumes */
export const nameList = (volumes) => volumes.length > 1 && h('p', { class: 'name-list', tabindex: 0 }, volumes.map(fullName).join(', '));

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

/** Creates a volume and opens its page. @type {(pool: string, body: object, source?: Api.Revision) => Promise<void>} */
async function create(pool, body, source = {}) {
  /** @type {Api.Volume} */
  const volume = await request('POST', ifSame(path`pools/${pool}/volumes`, source), { ...body, fail_if_exists: true });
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

/** Clones a volume, or a snapshot that has the name `VOLUME@SNAPSHOT`. @param {Api.Revision & {pool: string, name: string}} source */
export const cloneVolume = (source) =>
  openForm({
    title: `Clone ${fullName(source)}`,
    action: 'Clone',
    intro: 'A clone is a writable copy. It is ready immediately, and takes space only for what changes.',
    fields: () => [nameField('', 'Name of the clone'), hostsField()],
    submit: (values) => create(source.pool, { name: values.text('name'), source: source.name, hosts: values.list('hosts') }, source),
  });

/** @param {Api.Volume} clone */
export function refreshClone(clone) {
  const [origin] = (clone.source ?? '').split('@');

  openForm({
    title: `Refresh ${fullName(clone)}`,
    action: 'Refresh',
    danger: true,
    warning: `This replaces its contents with a snapshot of ${origin}. It keeps its WWN and its mappings. Unmount it on every host first, and log the hosts out. A host that has lost its connection without logging out is unmapped.`,
    fields() {
      /** @type {Loaded<Api.Snapshot[]>} */
      const { data = [], error } = loadList(path`pools/${clone.pool}/snapshots?volume=${origin}`);
      const choices = data
        .toSorted((a, b) => b.created - a.created)
        .map(({ name, created }) => ({ value: name, label: name, detail: dateTime(created) }));

      return [
        {
          name: 'snapshot',
          label: 'Snapshot',
          type: 'radios',
          required: true,
          choices,
          empty: error?.message ?? `${origin} has no snapshots.`,
        },
      ];
    },
    submit: (values) =>
      request('POST', ifSame(`${volumePath(clone)}/refresh`, clone), { snapshot: atLeastOne(values, 'snapshot', 'snapshot')[0] }),
  });
}

/** @param {Api.Volume} volume */
export const editVolume = (volume) =>
  openForm({
    title: `Edit ${fullName(volume)}`,
    action: 'Save',
    fields: () => [
      {
        name: 'size',
        label: 'Size',
        required: true,
        value: exactSize(volume.size_bytes),
        hint: volume.transfer
          ? 'It can grow once its import or move has ended.'
          : 'A volume can grow while it is in use. It cannot shrink.',
        attributes: { readonly: Boolean(volume.transfer) },
      },
      { name: 'iops', label: 'IOPS limit', type: 'number', value: volume.limits.iops || '', placeholder: 'none', attributes: { min: 0 } },
      {
        name: 'rate',
        label: 'Throughput limit',
        value: exactRate(volume.limits.bytes_per_second),
        placeholder: 'none',
        hint: 'Such as 100 MiB/s.',
      },
      { ...RESERVE_FIELD, value: volume.reserved },
    ],
    submit: (values) =>
      request('PATCH', ifUnchanged(volumePath(volume), volume), {
        size_bytes: ifEdited(values.size('size'), volume.size_bytes),
        iops: ifEdited(values.number('iops'), volume.limits.iops),
        bytes_per_second: ifEdited(values.rate('rate'), volume.limits.bytes_per_second),
        reserved: ifEdited(values.flag('reserved'), volume.reserved),
      }),
  });

/** @param {Api.Volume} volume */
export const renameVolume = (volume) =>
  openForm({
    title: `Rename ${fullName(volume)}`,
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
    title: `Labels of ${fullName(volume)}`,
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
      return request('PATCH', ifUnchanged(volumePath(volume), volume), { labels: Object.fromEntries(changes) });
    },
  });

/** Without a choice, the pool keeps read-only access as it is. @type {(volumes: Api.Volume[]) => Field} */
function accessField(volumes) {
  const readers = new Set(volumes.flatMap(({ mappings }) => mappings.filter(({ read_only }) => read_only).map(({ host }) => host)));
  const choices = present([
    { value: '', label: 'Read-write', detail: readers.size > 0 && `Access stays read-only for ${names(readers)}.` },
    { value: 'read-only', label: 'Read-only' },
    readers.size > 0 && { value: 'read-write', label: 'Read-write, even where it is read-only now' },
  ]);

  return { name: 'access', label: 'Access', type: 'radios', value: '', choices };
}

/** @type {(volume: Api.Volume, host: string) => string} */
const mappingPath = (volume, host) => ifSame(volumePath(volume) + path`/mappings/${host}`, volume);

/** @param {Api.Volume[]} volumes */
export function mapVolumes(volumes) {
  const mapEach = forEachRow(volumes, fullName, async (volume, values) => {
    const access = values.text('access');
    for (const host of values.list('hosts'))
      await request('PUT', mappingPath(volume, host), access ? { read_only: access === 'read-only' } : {});
  });

  openForm({
    title: `Map ${subject(volumes)}`,
    action: 'Map',
    intro: [nameList(volumes), h('p', {}, 'Mount a volume on only one host at a time, unless it has a cluster file system.')],
    fields: () => [hostsField('Hosts and groups'), accessField(volumes)],
    submit(values, report) {
      atLeastOne(values, 'hosts', 'host');
      return mapEach(values, report);
    },
  });
}

/** @type {(volumes: Api.Volume[], preselected?: Api.Mapping[]) => void} */
export function unmapVolumes(volumes, preselected = []) {
  const mappings = Map.groupBy(
    volumes.flatMap((volume) => volume.mappings),
    ({ host }) => host,
  );
  const choices = [...mappings].map(([host, same]) => ({
    value: host,
    label: host,
    detail: present([same[0].group && 'group', volumes.length > 1 && plural(same.length, 'volume')]).join(' · '),
  }));
  const value = choices.length === 1 ? [choices[0].value] : preselected.map(({ host }) => host);

  const unmapEach = forEachRow(volumes, fullName, async (volume, values) => {
    // A host cannot be unmapped while it also sees the volume through a group.
    const selected = volume.mappings.filter(({ host }) => values.list('hosts').includes(host));
    for (const { host } of selected.toSorted((a, b) => Number(b.group) - Number(a.group)))
      await request('DELETE', mappingPath(volume, host));
  });

  openForm({
    title: `Unmap ${subject(volumes)}`,
    action: 'Unmap',
    danger: true,
    intro: nameList(volumes),
    warning: `Access ends immediately for the selected hosts. Unmount the ${volumes.length === 1 ? 'volume' : 'volumes'} there first.`,
    fields: () => [{ name: 'hosts', label: 'Hosts and groups', type: 'checkboxes', value, choices }],
    submit(values, report) {
      atLeastOne(values, 'hosts', 'host');
      return unmapEach(values, report);
    },
  });
}

/** What goes with some volumes, or keeps them from being deleted. @param {Api.Volume[]} volumes */
function deletionEffects(volumes) {
  const doomed = new Set(volumes.map(fullName));
  const pools = [...new Set(volumes.map(({ pool }) => pool))];
  /** @param {{pool: string, volumes: string[]}} group */
  const lost = ({ pool, volumes: members }) => members.filter((name) => doomed.has(fullName({ pool, name }))).length;
  /** @param {(volume: Api.Volume) => number} amount */
  const total = (amount) => volumes.reduce((sum, volume) => sum + amount(volume), 0);

  const snapshots = total((volume) => volume.snapshots);
  const hosts = new Set(volumes.flatMap(({ mappings }) => mappings.map(({ host }) => host)));
  const schedules = pools.flatMap((pool) => loadSchedules(pool).data ?? []).filter(lost);
  const mirrors = pools.flatMap((pool) => loadMirrors(pool).data ?? []).filter(lost);

  const lines = present([
    `${bytes(total((volume) => volume.used_bytes))} of data will be deleted. Clones remain.`,
    snapshots > 0 && `${plural(snapshots, 'snapshot')} will be deleted.`,
    hosts.size > 0 && `${names(hosts)} will lose access.`,
    ...schedules.map(
      (one) => `Schedule ${fullName(one)} will ${lost(one) === one.volumes.length ? 'be deleted' : 'continue with its other volumes'}.`,
    ),
    ...mirrors.map((one) => `Mirror ${fullName(one)} prevents the deletion. Remove the volume from it, or delete it first.`),
  ]);
  return lines.map((line) => h('p', {}, line));
}

/** @param {Api.Volume[]} volumes */
export function deleteVolumes(volumes) {
  const isOne = volumes.length === 1;
  const importing = volumes.filter(({ transfer }) => transfer === 'importing');
  const purgeWarning = `Deleting ${names(importing.map(fullName))} during a live import cannot be undone. What hosts have written is lost.`;

  confirmDeletion({
    noun: 'volume',
    rows: volumes,
    nameOf: fullName,
    consequences: () => deletionEffects(volumes),
    warning: importing.length > 0 ? purgeWarning : trashWarning(volumes),
    fields: () => [confirmationField(isOne ? volumes[0].name : 'delete')],
    async remove(volume) {
      const query = path`?snapshots=${String(volume.snapshots > 0)}&wwn=${volume.wwn}` + (importing.includes(volume) ? '&purge=true' : '');
      await request('DELETE', ifUnchanged(volumePath(volume) + query, volume));
      if (location.hash === href('volumes', volume.pool, volume.name)) go('volumes');
    },
  });
}
