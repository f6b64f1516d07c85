// Imports into new volumes, and exports to image files.

import { path, request } from '../api.js';
import { acrossPools } from '../data.js';
import { percent, sentence } from '../format.js';
import { loadList } from '../poll.js';
import { isAdmin } from '../store.js';
import { choicesOf, nameField } from '../ui/fields.js';
import { forEachRow, openForm } from '../ui/form.js';
import { dataTable } from '../ui/table.js';
import { card, meter, status } from '../ui/widgets.js';
import { jobDialog } from './jobs.js';
import { poolField } from './pickers.js';
import { fullName, volumePath } from './volume-forms.js';

const FORMATS = ['raw', 'qcow2', 'vmdk', 'vhdx', 'vpc', 'vdi', 'qed'];

/** @type {Field[]} */
const ISCSI_FIELDS = [
  { name: 'initiator', label: 'Initiator name', placeholder: 'that of the node' },
  { name: 'password', label: 'CHAP secret', type: 'password', hint: 'Put the user into the URL, as in iscsi://USER@HOST/IQN/LUN.' },
  {
    name: 'keep_identity',
    label: 'Keep its WWN and serial number',
    type: 'checkbox',
    hint: 'Hosts then see the same disk. Remove the source from each host before you map the volume.',
  },
];

/** @type {Field} */
const FORMAT_FIELD = { name: 'format', label: 'Format', type: 'select', choices: [{ value: '', label: 'Detect' }, ...choicesOf(FORMATS)] };

export const importVolume = () =>
  openForm({
    title: 'Import a volume',
    action: 'Import',
    intro: 'The source is only read. Nothing may write to it until the import has finished.',
    fields: (values) => [
      nameField(),
      poolField(),
      {
        name: 'source',
        label: 'Source',
        required: true,
        hint: 'The path of an image or a block device on the node that serves the pool, iscsi://HOST/IQN/LUN or nbd://HOST/EXPORT.',
      },
      values.text('source').startsWith('/') && FORMAT_FIELD,
      ...(values.text('source').startsWith('iscsi:') ? ISCSI_FIELDS : []),
    ],
    submit: (values) =>
      request('POST', path`pools/${values.text('pool')}/imports`, {
        name: values.text('name'),
        source: values.text('source'),
        format: values.text('format') || undefined,
        initiator: values.text('initiator') || undefined,
        password: values.raw('password') || undefined,
        keep_identity: values.flag('keep_identity'),
      }),
  });

/** Exports a volume, or one of its snapshots. @type {(volume: {pool: string, name: string}, snapshot?: string) => void} */
export const exportImage = (volume, snapshot) =>
  openForm({
    title: `Export ${fullName(volume)}${snapshot ? `@${snapshot}` : ''}`,
    action: 'Export',
    intro: 'This writes a sparse raw image. Use the web UI of the node that serves the pool.',
    fields: () => [{ name: 'path', label: 'New file on that node', required: true, placeholder: `/var/tmp/${volume.name}.img` }],
    submit: async (values) => jobDialog(await request('POST', `${volumePath(volume)}/export`, { path: values.text('path'), snapshot })),
  });

/** @param {Api.Import} one */
const nameOf = ({ pool, volume }) => `${pool}/${volume}`;

/** @param {Api.Import} one */
function stateView(one) {
  const { state, error, position, size_bytes } = one;
  if (error) return status(state === 'failed' ? 'bad' : 'warn', `${sentence(state)}: ${error}`);

  return meter(position / size_bytes, `Import of ${nameOf(one)}`, `${sentence(state)}: ${percent(position / size_bytes)}`);
}

/** @param {Api.Import[]} rows */
const cancel = (rows) =>
  openForm({
    title: `Remove the import of ${rows.map(nameOf).join(', ')}`,
    action: 'Remove',
    danger: true,
    warning: 'What has been copied so far is deleted. The source is not affected.',
    submit: forEachRow(rows, nameOf, ({ pool, volume }) => request('DELETE', path`pools/${pool}/imports/${volume}`)),
  });

/** The imports that are running or have failed, if there are any. */
export function importsCard() {
  /** @type {Api.Import[]} */
  const rows = (isAdmin() && acrossPools((pool) => loadList(path`pools/${pool}/imports`)).data) || [];
  if (rows.length === 0) return null;

  const table = dataTable({
    noun: 'imports',
    rows,
    keyOf: nameOf,
    columns: [
      { title: 'Volume', value: nameOf },
      { title: 'Source', value: ({ source }) => source, secondary: true },
      { title: 'State', value: ({ state }) => state, cell: stateView },
    ],
    actions: [{ label: 'Remove', many: cancel, danger: true }],
    empty: 'No imports.',
  });
  return card({ id: 'import-list', title: 'Imports' }, table);
}
