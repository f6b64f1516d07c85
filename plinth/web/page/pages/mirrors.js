// Mirrors to and from other sites.

import { ifSame, ifSameVolumes, ifUnchanged, path, request, requestList } from '../api.js';
import { acrossPools, loadMirrors, loadPools } from '../data.js';
import { duration, every, exactRate, names, percent, sentence } from '../format.js';
import { go } from '../route.js';
import { isAdmin } from '../store.js';
import { h } from '../ui/dom.js';
import { ifEdited, intervalField, nameField } from '../ui/fields.js';
import { confirmIfAsked, openForm } from '../ui/form.js';
import { dataTable } from '../ui/table.js';
import { button, card, copyable, meter, note, status, whenLoaded } from '../ui/widgets.js';
import { jobDialog } from './jobs.js';
import { VolumePicker, atLeastOne, chosenPool, hostsField, poolField } from './pickers.js';
import { fullName } from './volume-forms.js';

/** @typedef {import('../ui/fields.js').Values} Values */

const INTERVALS = [60, 300, 900, 3600, 14400, 86400];
/** @type {Record<string, string>} */
const ROLES = {
  source: 'sends',
  destination: 'receives',
  promoted: 'promoted',
  failing_back: 'failing back',
  handing_back: 'handing back',
};

/** @param {{pool: string, name: string}} mirror */
const mirrorPath = ({ pool, name }) => path`pools/${pool}/mirrors/${name}`;

/** @param {Api.Mirror} mirror */
const isSender = ({ role }) => role === 'source' || role === 'failing_back';

/** @param {Api.Mirror} mirror */
export function mirrorState({ name, transfer, problem, error, last_copy, age_seconds }) {
  const text = last_copy ? `copied ${duration(age_seconds)} ago` : 'no copy yet';
  if (problem || error) return status('warn', text);
  if (!transfer) return status(last_copy ? 'ok' : 'info', text);

  const ratio = transfer.position / transfer.size_bytes;
  return meter(ratio, `Transfer of ${name}`, `copying ${percent(ratio)}`);
}

/** The other site, or the address at which this one listens. @param {Api.Mirror} mirror */
export const mirrorAddress = (mirror) =>
  isSender(mirror) ? mirror.address : `listens on ${mirror.address.replace(/^(\[::\]|0\.0\.0\.0):/, 'port ')}`;

/** The API also changes an existing mirror through the request that creates one. @param {{pool: string, name: string}} mirror */
async function checkIsNew({ pool, name }) {
  const mirrors = await requestList(path`pools/${pool}/mirrors`);
  if (mirrors.some((other) => other.name === name)) throw new Error(`mirror ${pool}/${name} already exists`);
}

/** @type {(mirror?: Api.Mirror) => Field[]} */
const senderFields = (mirror) => [
  { name: 'url', label: 'Destination', required: true, value: mirror?.address, placeholder: 'plinth://192.0.2.5/vault' },
  { name: 'key', label: 'Key', type: 'password', required: !mirror, placeholder: mirror && 'unchanged' },
  intervalField('every', 'Interval', INTERVALS, mirror?.every_seconds ?? 300),
  {
    name: 'rate',
    label: 'Bandwidth limit',
    value: exactRate(mirror?.bytes_per_second ?? 0),
    placeholder: 'none',
    hint: 'Such as 10 MiB/s.',
  },
];

/** @type {(values: Values, old?: Api.Mirror) => object} */
const senderSettings = (values, old) => ({
  url: ifEdited(values.text('url'), old?.address),
  key: values.text('key') || undefined,
  every_seconds: ifEdited(values.number('every'), old?.every_seconds),
  bytes_per_second: ifEdited(values.rate('rate'), old?.bytes_per_second),
});

/** @type {(pool?: string, volume?: string) => void} */
export function newMirror(pool, volume) {
  const picker = new VolumePicker();

  openForm({
    title: 'Mirror to another site',
    action: 'Start mirroring',
    intro: 'First select Receive a mirror in the web UI of the other site. It shows the destination and the key.',
    fields: (values) => [
      nameField(volume),
      !pool && poolField(),
      picker.field(pool ?? chosenPool(values), volume ? [volume] : []),
      ...senderFields(),
    ],
    async submit(values) {
      const mirror = { pool: pool ?? values.text('pool'), name: values.text('name') };
      const volumes = atLeastOne(values, 'volumes', 'volume');

      await checkIsNew(mirror);
      await request('PUT', ifSameVolumes(mirrorPath(mirror), picker.identify(mirror.pool, volumes)), {
        volumes,
        ...senderSettings(values),
      });
    },
  });
}

/** @type {(mirror?: Api.Mirror) => Field[]} */
const retentionFields = (mirror) => [
  { name: 'keep', label: 'Earlier copies to keep', type: 'number', required: true, value: mirror?.keep ?? 48, attributes: { min: 1 } },
  intervalField('every', 'Keep a copy', INTERVALS, mirror?.every_seconds ?? 3600),
];

/** @type {(reply: {key: string, mirror: Api.Mirror}) => () => DialogContent} */
const keyDialog =
  ({ key, mirror }) =>
  () => {
    const portal = loadPools().data?.find(({ name }) => name === mirror.pool)?.portals[0];
    const [, listenHost, port] = /^(.*):(\d+)$/.exec(mirror.address) ?? [];
    const host = ['0.0.0.0', '[::]', '*', ''].includes(listenHost ?? '') ? (portal?.replace(/:\d+$/, '') ?? location.hostname) : listenHost;

    return {
      title: `Ready to receive ${fullName(mirror)}`,
      body: [
        'At the source, select Mirror to another site, and enter these values.',
        copyable('Destination', `plinth://${host}${port ? `:${port}` : ''}/${mirror.pool}`),
        copyable('Key', key),
      ],
    };
  };

/** @type {(mirror: Partial<Api.Mirror> & {pool: string, name: string}, values: Values, more: object) => Promise<unknown>} */
function accept(mirror, values, more) {
  const body = {
    keep: ifEdited(values.number('keep'), mirror.keep),
    keep_every_seconds: ifEdited(values.number('every'), mirror.every_seconds),
    ...more,
  };
  return confirmIfAsked(`Edit ${fullName(mirror)}`, (query) =>
    request('POST', ifUnchanged(`${mirrorPath(mirror)}/accept${query}`, mirror), body).then(keyDialog),
  );
}

const receiveMirror = () =>
  openForm({
    title: 'Receive a mirror',
    action: 'Create key',
    fields: () => [
      nameField(),
      poolField(),
      ...retentionFields(),
      { name: 'prefix', label: 'Prefix for the volume names', placeholder: 'none' },
    ],
    async submit(values) {
      const mirror = { pool: values.text('pool'), name: values.text('name') };
      await checkIsNew(mirror);

      return accept(mirror, values, { prefix: values.text('prefix') || undefined });
    },
  });

/** @param {Api.Mirror} mirror */
const editSender = (mirror) =>
  openForm({
    title: `Edit ${fullName(mirror)}`,
    action: 'Save',
    fields: () => senderFields(mirror),
    submit(values) {
      const body = { volumes: mirror.volumes, ...senderSettings(values, mirror) };
      return confirmIfAsked(`Edit ${fullName(mirror)}`, (query) => request('PUT', ifUnchanged(mirrorPath(mirror) + query, mirror), body));
    },
  });

/** @param {Api.Mirror} mirror */
function addVolumes(mirror) {
  const picker = new VolumePicker();

  openForm({
    title: `Add volumes to ${fullName(mirror)}`,
    action: 'Add',
    intro: `The next copy includes them with ${names(mirror.volumes)}, and sends all of their data.`,
    fields() {
      const field = picker.field(mirror.pool);
      const choices = field.choices?.filter(({ value }) => !mirror.volumes.includes(value));

      return [{ ...field, choices, empty: field.choices?.length ? 'The mirror has all volumes of its pool.' : field.empty }];
    },
    submit(values) {
      const volumes = [...mirror.volumes, ...atLeastOne(values, 'volumes', 'volume')];
      return request('PUT', ifSameVolumes(ifUnchanged(mirrorPath(mirror), mirror), picker.identify(mirror.pool, volumes)), { volumes });
    },
  });
}

/** @param {Api.Mirror} mirror */
const removeVolumes = (mirror) =>
  openForm({
    title: `Remove volumes from ${fullName(mirror)}`,
    action: 'Remove',
    danger: true,
    warning: 'They are no longer copied. The other site keeps them with their earlier copies. Adding one again needs a full copy of it.',
    fields: () => [
      { name: 'volumes', label: 'Volumes', type: 'checkboxes', choices: mirror.volumes.map((name) => ({ value: name, label: name })) },
    ],
    submit: (values) =>
      request('POST', ifSame(`${mirrorPath(mirror)}/remove-volumes`, mirror), { volumes: atLeastOne(values, 'volumes', 'volume') }),
  });

/** @param {Api.Mirror} mirror */
const editReceiver = (mirror) =>
  openForm({
    title: `Edit ${fullName(mirror)}`,
    action: 'Save and show key',
    fields: () => [
      ...retentionFields(mirror),
      { name: 'new_key', label: 'Replace the key', type: 'checkbox', hint: 'The source is refused until it has the new key.' },
    ],
    submit: (values) => accept(mirror, values, { new_key: values.flag('new_key') }),
  });

/** @param {Api.Mirror} mirror */
const sync = (mirror) =>
  openForm({
    title: `Copy ${fullName(mirror)} now`,
    action: 'Start',
    fields: () => [
      {
        name: 'mode',
        label: 'Transfer',
        type: 'radios',
        value: 'resume',
        choices: [
          { value: 'resume', label: 'Send the changes' },
          { value: 'verify', label: 'Also verify', detail: 'Compares the whole copy with its source, and resends what differs.' },
          { value: 'restart', label: 'Start again', detail: 'Abandons an interrupted copy.' },
        ],
      },
    ],
    submit: (values) => request('POST', ifSame(`${mirrorPath(mirror)}/sync`, mirror), { mode: values.text('mode') }).then(jobDialog),
  });

/** @param {Api.Mirror} mirror */
const test = (mirror) =>
  openForm({
    title: `Test ${fullName(mirror)}`,
    action: 'Create clones',
    intro: 'This makes writable clones of the latest copy, while the mirror continues. Delete them afterwards like any volume.',
    fields: () => [{ name: 'suffix', label: 'Suffix for the names of the clones', value: '-test', required: true }, hostsField()],
    async submit(values) {
      await request('POST', ifSame(`${mirrorPath(mirror)}/test`, mirror), { suffix: values.text('suffix'), hosts: values.list('hosts') });
      go('volumes');
    },
  });

/** @param {Api.Mirror} mirror */
const promote = (mirror) =>
  openForm({
    title: `Promote ${fullName(mirror)}`,
    action: 'Promote',
    warning:
      'This site stops receiving, and its volumes become writable. Stop the hosts at the other site first: their later writes are not merged.',
    fields: () => [
      hostsField(),
      mirror.role === 'handing_back' && {
        name: 'force',
        label: 'The other site is powered off or destroyed',
        type: 'checkbox',
        required: true,
      },
    ],
    submit: (values) =>
      confirmIfAsked(`Promote ${fullName(mirror)}`, (query) =>
        request('POST', ifUnchanged(`${mirrorPath(mirror)}/promote${query}`, mirror), {
          hosts: values.list('hosts'),
          force: values.flag('force'),
        }),
      ),
  });

/** @param {Api.Mirror} mirror */
const failBack = (mirror) =>
  openForm({
    title: `Fail back ${fullName(mirror)}`,
    action: 'Fail back',
    danger: true,
    warning: `The promoted copy replaces the contents of ${names(mirror.volumes)} here. The current contents remain as a snapshot. Unmap the volumes at both sites first.`,
    submit: () => request('POST', ifUnchanged(`${mirrorPath(mirror)}/failback?confirm=true`, mirror), {}).then(jobDialog),
  });

/** Fails back into a pool that has no record of the mirror, because the original one was lost. */
const recover = () =>
  openForm({
    title: 'Recover from a mirror',
    action: 'Fetch the volumes',
    intro: [
      h('p', {}, 'This fetches the volumes of a lost pool from its mirror, and then mirrors them again.'),
      h('p', {}, 'At the other site, first promote the mirror, and unmap its volumes. Edit shows the destination and the key there.'),
    ],
    fields: () => [nameField(), poolField(), ...senderFields()],
    async submit(values) {
      const mirror = { pool: values.text('pool'), name: values.text('name') };
      await checkIsNew(mirror);

      return request('POST', `${mirrorPath(mirror)}/failback`, senderSettings(values)).then(jobDialog);
    },
  });

/** @param {Api.Mirror} mirror */
const remove = (mirror) =>
  openForm({
    title: `Delete mirror ${fullName(mirror)}`,
    action: 'Delete',
    danger: true,
    warning: 'No more copies are made. The volumes and the copies at the destination remain.',
    submit: () =>
      confirmIfAsked(`Delete mirror ${fullName(mirror)}`, (query) => request('DELETE', ifUnchanged(mirrorPath(mirror) + query, mirror))),
  });

/** @param {Api.Mirror[]} rows */
const table = (rows) => [
  rows.map((row) => (row.problem ?? row.error) && note('warn', `${fullName(row)}: `, sentence(row.problem ?? row.error?.message ?? ''))),
  dataTable({
    noun: 'mirrors',
    rows,
    keyOf: fullName,
    idOf: ({ id }) => id,
    columns: [
      { title: 'Mirror', value: fullName },
      { title: 'This site', value: ({ role }) => ROLES[role] ?? role },
      { title: 'Last copy', value: (row) => row.age_seconds, cell: mirrorState },
      { title: 'Interval', value: (row) => row.every_seconds, cell: (row) => isSender(row) && every(row.every_seconds), secondary: true },
      { title: 'Address', value: mirrorAddress, secondary: true },
      { title: 'Volumes', value: ({ volumes }) => names(volumes), secondary: true },
    ],
    actions: isAdmin()
      ? [
          { label: 'Copy now', one: sync, applies: ({ role }) => role === 'source' },
          { label: 'Edit', one: (row) => (isSender(row) ? editSender(row) : editReceiver(row)) },
          { label: 'Add volumes', one: addVolumes, applies: ({ role }) => role === 'source' },
          { label: 'Remove volumes', one: removeVolumes, applies: ({ role, volumes }) => role === 'source' && volumes.length > 1 },
          { label: 'Test', one: test, applies: ({ role }) => role === 'destination' },
          { label: 'Promote', one: promote, applies: ({ role }) => role !== 'source' && role !== 'promoted' },
          { label: 'Fail back', one: failBack, applies: isSender },
          { label: 'Delete', one: remove, danger: true },
        ]
      : [],
    empty: 'No mirrors yet. Start at the destination, with Receive a mirror.',
  }),
];

/** @returns {Page} */
export const mirrorsPage = () => ({
  title: 'Mirrors',
  description: 'A mirror keeps copies of volumes in a pool at another site.',
  tools: isAdmin() && [
    button('Recover', recover),
    button('Receive a mirror', receiveMirror),
    button('Mirror to another site', () => newMirror(), 'primary'),
  ],
  body: card({ id: 'mirror-list' }, whenLoaded(acrossPools(loadMirrors), table)),
});
