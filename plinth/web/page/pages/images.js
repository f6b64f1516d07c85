// Imports into new volumes, and exports to image files.

import { path, request } from '../api.js';
import { acrossPools } from '../data.js';
import { percent, sentence } from '../format.js';
import { loadList } from '../poll.js';
import { isAdmin, isSuperuser } from '../store.js';
import { choicesOf, nameField } from '../ui/fields.js';
import { forEachRow, openForm } from '../ui/form.js';
import { dataTable } from '../ui/table.js';
import { card, meter, note, status, tag } from '../ui/widgets.js';
import { jobDialog } from './jobs.js';
import { poolField } from './pickers.js';
import { fullName, volumePath } from './volume-forms.js';

/** @typedef {import('../ui/fields.js').Values} Values */

const FORMATS = ['raw', 'qcow2', 'vmdk', 'vhdx', 'vpc', 'vdi', 'qed'];

/** @type {Field[]} */
const ISCSI_FIELDS = [
  { name: 'initiator', label: 'Initiator name', placeholder: 'that of the node' },
  { name: 'password', label: 'CHAP secret', type: 'password', hint: 'Put the user into the URL, as in iscsi://USER@HOST/IQN/LUN.' },
];

/** @type {Field} */
const IDENTITY_FIELD = {
  name: 'keep_identity',
  label: 'Keep its WWN and serial number',
  type: 'checkbox',
  hint: 'Hosts then see the same disk. Remove the source from each host before you map the volume.',
};

/** @type {Field} */
const LIVE_FIELD = {
  name: 'live',
  label: 'Live: use the volume immediately',
  type: 'checkbox',
  hint: 'The source must stay available until the import ends, and you cannot cancel it. A pool that fails over needs an iSCSI or NBD source.',
};

/** @type {Field} */
const FORMAT_FIELD = { name: 'format', label: 'Format', type: 'select', choices: [{ value: '', label: 'Detect' }, ...choicesOf(FORMATS)] };

/** @type {(values: Values) => Sparse<Field>} */
const sourceFields = (values) => [
  {
    name: 'source',
    label: 'Source',
    required: true,
    hint: 'The path of an image or a block device on the node that serves the pool, iscsi://HOST/IQN/LUN or nbd://HOST/EXPORT.',
  },
  values.text('source').startsWith('/') && FORMAT_FIELD,
  ...(values.text('source').startsWith('iscsi:') ? ISCSI_FIELDS : []),
];

/** @param {Values} values */
const sourceOf = (values) => ({
  source: values.text('source'),
  format: values.text('format') || undefined,
  initiator: values.text('initiator') || undefined,
  password: values.raw('password') || undefined,
});

export const importVolume = () =>
  openForm({
    title: 'Import a volume',
    action: 'Import',
    intro: 'The source is only read. Nothing may write to it until the import has finished.',
    fields: (values) => [
      nameField(),
      poolField(),
      ...sourceFields(values),
      values.text('source').startsWith('iscsi:') && IDENTITY_FIELD,
      LIVE_FIELD,
    ],
    submit: (values) =>
      request('POST', path`pools/${values.text('pool')}/imports`, {
        name: values.text('name'),
        ...sourceOf(values),
        keep_identity: values.flag('keep_identity'),
        live: values.flag('live'),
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

/** @param {Api.Import} one */
const replaceSource = (one) =>
  openForm({
    title: `Replace the source of ${nameOf(one)}`,
    action: 'Replace',
    intro: `The import continues from the new source instead of ${one.source}.`,
    warning: 'The new source must have exactly the same contents as the old one. Otherwise, the volume is corrupted.',
    fields: sourceFields,
    submit: (values) => request('POST', path`pools/${one.pool}/imports`, { name: one.volume, ...sourceOf(values), replace_source: true }),
  });

/** @param {Api.Import} one */
const isLive = ({ live, state }) => live && state !== 'failed';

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
      { title: 'Volume', value: nameOf, cell: (one) => [nameOf(one), one.live && tag('live')] },
      { title: 'Source', value: ({ source }) => source, secondary: true },
      { title: 'State', value: ({ state }) => state, cell: stateView },
    ],
    actions: [
      isSuperuser() && rows.some(isLive) && { label: 'Replace source', one: replaceSource, applies: isLive },
      { label: 'Remove', many: cancel, applies: (one) => !isLive(one), danger: true },
    ],
    empty: 'No imports.',
  });
  const advice =
    rows.some(isLive) && note('info', 'A live import cannot be cancelled. If its source is gone, replace the source or delete the volume.');
  return card({ id: 'import-list', title: 'Imports' }, advice, table);
}
