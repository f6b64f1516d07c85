// The list of volumes, and the page of one volume.

import { path } from '../api.js';
import { acrossPools, currentRates, loadMirrors, loadSchedules, loadVolumes, onlinePools } from '../data.js';
import { byteRate, bytes, count, dateTime, every, names, percent } from '../format.js';
import { load, loadList } from '../poll.js';
import { href } from '../route.js';
import { isAdmin, isSuperuser } from '../store.js';
import { openDialog } from '../ui/dialog.js';
import { h, present } from '../ui/dom.js';
import { historyCard, speedTiles } from '../ui/graphs.js';
import { dataTable } from '../ui/table.js';
import { button, card, code, link, meter, note, properties, quiet, status, tag, tile, whenLoaded } from '../ui/widgets.js';
import { exportImage, importVolume, importsCard } from './images.js';
import { mirrorAddress, mirrorState, newMirror } from './mirrors.js';
import { moveVolume, movesCard } from './moves.js';
import { editSchedule, keptText } from './schedules.js';
import { snapshotTable, takeSnapshots } from './snapshots.js';
import * as forms from './volume-forms.js';

const TRANSFER_NOTES = {
  importing:
    'This volume still reads from the source of its import. Until that ends, you cannot snapshot, clone, export, rename, resize or move it.',
  leaving: 'This volume is moving to another pool. Until that ends, you cannot rename, resize, refresh or delete it.',
  arriving: 'This volume is arriving from another pool, which still serves its data. Until the move ends, you cannot change it here.',
};

/** @param {Api.Volume} volume */
const transferTag = ({ transfer }) => transfer && tag(transfer, 'warn');

/** @param {Api.Volume} volume */
const isSettled = ({ transfer }) => !transfer;

/** @param {Api.Volume} volume */
const canChange = ({ transfer }) => transfer !== 'arriving';

/** Whether the pool has all its data, which a snapshot, clone or export needs. @param {Api.Volume} volume */
const canCopy = ({ transfer }) => !transfer || transfer === 'leaving';

/** @param {Api.Volume} volume */
const canDelete = ({ transfer }) => !transfer || transfer === 'importing';

/** @param {Api.Volume} volume */
const hostNames = ({ mappings }) => mappings.map(({ host }) => host);

/** @param {Api.Volume} volume */
const isMapped = ({ mappings }) => mappings.length > 0;

/** @param {Api.Volume} volume */
function accessText(volume) {
  if (volume.connected.length > 0) return 'connected';
  return isMapped(volume) ? 'not connected' : 'not mapped';
}

/** @param {Api.Volume} volume */
const accessState = (volume) => (volume.connected.length > 0 ? status('ok', accessText(volume)) : quiet(accessText(volume)));

/** @param {Api.Volume[]} volumes */
const volumeTable = (volumes) =>
  dataTable({
    noun: 'volumes',
    rows: volumes,
    keyOf: forms.fullName,
    idOf: ({ wwn }) => wwn,
    columns: [
      {
        title: 'Volume',
        value: ({ name }) => name,
        cell: (volume) => [link(volume.name, 'volumes', volume.pool, volume.name), transferTag(volume)],
      },
      { title: 'Pool', value: ({ pool }) => pool, secondary: true },
      { title: 'Size', value: (volume) => volume.size_bytes, cell: (volume) => bytes(volume.size_bytes), numeric: true },
      {
        title: 'Used',
        value: (volume) => volume.used_bytes,
        cell: ({ name, used_bytes, size_bytes }) => meter(used_bytes / size_bytes, `Usage of ${name}`, bytes(used_bytes)),
        secondary: true,
      },
      { title: 'Snapshots', value: ({ snapshots }) => snapshots, numeric: true, secondary: true },
      { title: 'Hosts', value: (volume) => names(hostNames(volume)) },
      { title: 'State', value: accessText, cell: accessState, secondary: true },
      volumes.some((volume) => forms.labelLines(volume).length > 0) && {
        title: 'Labels',
        value: (volume) => forms.labelLines(volume).join(', '),
        cell: (volume) => h('span', { class: 'clipped' }, forms.labelLines(volume).join(', ')),
        secondary: true,
      },
    ],
    actions: isAdmin()
      ? [
          { label: 'Map', many: forms.mapVolumes, applies: canChange },
          {
            label: 'Unmap',
            many: (rows) => forms.unmapVolumes(rows.filter(isMapped)),
            applies: canChange,
            isUseful: (rows) => rows.some(isMapped),
          },
          { label: 'Snapshot', many: takeSnapshots, applies: canCopy },
          { label: 'Clone', one: forms.cloneVolume, applies: canCopy },
          { label: 'Edit', one: forms.editVolume, applies: canChange },
          onlinePools().length > 1 && { label: 'Move', one: moveVolume, applies: isSettled },
          { label: 'Delete', many: forms.deleteVolumes, applies: canDelete, danger: true },
        ]
      : [],
    empty: 'No volumes yet. A volume is a disk that your hosts use over iSCSI or NVMe/TCP.',
  });

/** @returns {Page} */
export const volumesPage = () => ({
  title: 'Volumes',
  tools: [isSuperuser() && button('Import', importVolume), isAdmin() && button('New volume', forms.newVolume, 'primary')],
  body: [importsCard(), movesCard(), card({ id: 'volume-list' }, whenLoaded(acrossPools(loadVolumes), volumeTable))],
});

/** @param {Api.Volume} volume */
function summary(volume) {
  const rates = currentRates(volume.pool);
  const tiles = [
    tile('Size', bytes(volume.size_bytes), volume.reserved ? 'reserved' : 'thin'),
    tile('Used', bytes(volume.used_bytes), percent(volume.used_bytes / volume.size_bytes)),
    speedTiles(rates && present([rates.get(volume.name)])),
  ];

  return card({ id: 'summary' }, h('dl', { class: 'tiles large' }, tiles));
}

/** @param {Api.Volume} volume */
function hostsCard(volume) {
  const table = dataTable({
    noun: 'mappings',
    rows: volume.mappings,
    keyOf: ({ host }) => host,
    columns: [
      {
        title: 'Host',
        value: ({ host }) => host,
        cell: ({ host, group }) => [host, group && tag('group'), volume.connected.includes(host) && tag('connected', 'ok')],
      },
      { title: volume.nvme ? 'Namespace' : 'LUN', value: ({ lun }) => lun ?? volume.lun, numeric: true },
      { title: 'Access', value: ({ read_only }) => (read_only ? 'read-only' : 'read-write') },
      { title: 'Authentication', value: ({ chap }) => (chap ? 'required' : 'off'), secondary: true },
    ],
    actions: [
      isAdmin() && canChange(volume) && { label: 'Unmap', many: (mappings) => forms.unmapVolumes([volume], mappings), danger: true },
    ],
    empty: 'No host can see this volume.',
  });

  const tools = [
    volume.mappings.length > 0 && button('How to connect', () => openDialog(forms.connectionDialog(volume))),
    isAdmin() && canChange(volume) && button('Map', () => forms.mapVolumes([volume])),
  ];
  return card({ id: 'mappings', title: 'Hosts', tools }, table);
}

/** @param {Api.Volume} volume */
function protectionCard({ pool, name, transfer }) {
  const canAdd = isAdmin() && !transfer;
  const schedules = whenLoaded(loadSchedules(pool), (all) => {
    const lines = all
      .filter(({ volumes }) => volumes.includes(name))
      .map((one) =>
        h(
          'p',
          {},
          link(one.name, 'schedules'),
          `: ${every(one.every_seconds)}, keeps ${keptText(one)} `,
          one.error && status('warn', 'failing'),
        ),
      );
    return lines.length > 0
      ? lines
      : [quiet('None. '), canAdd && button('Add a schedule', () => editSchedule({ pool, volumes: [name] }), 'link')];
  });

  const mirrors = whenLoaded(loadMirrors(pool), (all) => {
    const lines = all
      .filter(({ volumes }) => volumes.includes(name))
      .map((one) => h('p', {}, mirrorState(one), ' ', link(mirrorAddress(one), 'mirrors')));
    return lines.length > 0 ? lines : [quiet('None. '), canAdd && button('Mirror to another site', () => newMirror(pool, name), 'link')];
  });

  return card(
    { id: 'protection', title: 'Protection' },
    properties([
      ['Schedules', schedules],
      ['Mirror', mirrors],
    ]),
  );
}

/** @param {Api.Volume} volume */
function detailsCard(volume) {
  const { iops, bytes_per_second } = volume.limits;
  const limits = present([iops > 0 && `${count(iops)} IOPS`, bytes_per_second > 0 && byteRate(bytes_per_second)]).join(', ');
  const labels = forms.labelLines(volume).map((line) => h('p', {}, line));

  return card(
    { id: 'details', title: 'Details' },
    properties([
      ['Pool', link(volume.pool, 'pools', volume.pool)],
      ['Created', dateTime(volume.created)],
      volume.source && ['Cloned from', volume.source],
      ['Unshared data', bytes(volume.exclusive_bytes)],
      ['Limits', limits || quiet('None')],
      [
        'Labels',
        [
          labels.length > 0 ? labels : quiet('None. '),
          isAdmin() && canChange(volume) && button('Edit labels', () => forms.editLabels(volume), 'link'),
        ],
      ],
      ['Portals', names((volume.nvme ?? volume).portals)],
      volume.nvme ? ['NVMe subsystem', code(volume.nvme.subsystem)] : ['Target', code(volume.target)],
      [volume.nvme ? 'NGUID' : 'WWN', code(volume.wwn)],
    ]),
  );
}

/** @param {Api.Volume} volume */
function snapshotsCard(volume) {
  /** @type {Loaded<Api.Snapshot[]>} */
  const snapshots = loadList(path`pools/${volume.pool}/snapshots?volume=${volume.name}`);
  const tools = isAdmin() && canCopy(volume) && button('Take snapshot', () => takeSnapshots([volume]));

  return card(
    { id: 'snapshot-list', title: 'Snapshots', tools },
    whenLoaded(snapshots, (rows) => snapshotTable(rows, 'one volume')),
  );
}

/** @type {(pool: string, name: string) => Page} */
export function volumePage(pool, name) {
  /** @type {Loaded<Api.Volume>} */
  const loaded = load(forms.volumePath({ pool, name }));
  const { data } = loaded;

  return {
    title: name,
    parent: ['Volumes', href('volumes')],
    badge: data && [accessState(data), transferTag(data)],
    tools: data &&
      isAdmin() && [
        canChange(data) && button('Edit', () => forms.editVolume(data)),
        isSettled(data) && button('Rename', () => forms.renameVolume(data)),
        canCopy(data) && button('Clone', () => forms.cloneVolume(data)),
        data.source && isSettled(data) && button('Refresh', () => forms.refreshClone(data)),
        isSettled(data) && onlinePools().length > 1 && button('Move', () => moveVolume(data)),
        isSuperuser() && canCopy(data) && button('Export', () => exportImage(data)),
        canDelete(data) && button('Delete', () => forms.deleteVolumes([data]), 'danger'),
      ],
    body: whenLoaded(loaded, (volume) => [
      volume.transfer && note('info', `${TRANSFER_NOTES[volume.transfer]} `, isAdmin() && link('Show the progress', 'volumes')),
      summary(volume),
      historyCard('volume', forms.fullName(volume)),
      h(
        'div',
        { class: 'with-side' },
        h('div', { class: 'stack' }, hostsCard(volume), snapshotsCard(volume)),
        h('div', { class: 'stack' }, protectionCard(volume), detailsCard(volume)),
      ),
    ]),
  };
}
