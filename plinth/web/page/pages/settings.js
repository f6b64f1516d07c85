// The daemon settings that all nodes share, and the export of the whole configuration.

import { path, request } from '../api.js';
import { plural } from '../format.js';
import { load } from '../poll.js';
import { store } from '../store.js';
import { h } from '../ui/dom.js';
import { openForm } from '../ui/form.js';
import { dataTable } from '../ui/table.js';
import { button, card, note, printed, quiet, whenLoaded } from '../ui/widgets.js';

const FILE_NAME = 'plinth-config.json';

/** @param {Api.Setting} setting */
const target = ({ name, version }) => path`settings/${name}?version=${version}`;

/** @type {Record<string, string | undefined>} */
const EFFECTS = {
  web: 'The web UI restarts at the new address, or stops without one, so this page may lose its connection.',
  'web-peers': 'The web UI restarts, so this page may lose its connection briefly.',
  metrics: 'A node that already serves metrics keeps its address until you run plinth restart there.',
};

/** @param {Api.Setting} setting */
const edit = (setting) =>
  openForm({
    title: `Edit ${setting.name}`,
    action: 'Save',
    intro: `${setting.description}. A node's own option takes precedence there.`,
    warning: EFFECTS[setting.name],
    fields: () => [{ name: 'address', label: 'Address and port', value: setting.address ?? '', placeholder: 'not set' }],
    submit: async (values) => {
      const address = values.text('address');
      if (address === (setting.address ?? '')) return;

      await (address ? request('PUT', target(setting), { address }) : request('DELETE', target(setting)));
    },
  });

const exportConfig = () =>
  openForm({
    title: 'Export the configuration',
    action: 'Download',
    warning: 'The file contains secrets and private keys. Store it where only administrators can read it.',
    submit: async () => {
      const text = `${JSON.stringify(await request('POST', 'config/export', {}), null, 2)}\n`;
      const link = document.createElement('a');
      link.href = URL.createObjectURL(new Blob([text], { type: 'application/json' }));
      link.download = FILE_NAME;

      link.click();
      URL.revokeObjectURL(link.href);
    },
  });

/** @param {FormDataEntryValue | null} file */
async function readExport(file) {
  try {
    return JSON.parse(file instanceof File ? await file.text() : '');
  } catch {
    // The parser's message may quote a secret.
    throw new Error('this file is not an exported configuration');
  }
}

/** @type {(file: object, changes: Api.EntryChange[], force: boolean) => void} */
const confirmApply = (file, changes, force) =>
  openForm({
    title: `Apply ${plural(changes.length, 'change')}`,
    action: 'Apply',
    danger: true,
    intro: printed(changes.map(({ kind, section, name }) => `${kind} ${section}/${name}`).join('\n')),
    warning: 'Secrets, tokens and users return to their state in the file, including those that were revoked since.',
    submit: async () => {
      const current = await request('POST', `config/apply?force=${force}&dry_run=true`, file);
      if (JSON.stringify(current) !== JSON.stringify(changes)) throw new Error('the configuration was changed meanwhile; start again');

      await request('POST', `config/apply?force=${force}`, file);
    },
  });

const applyConfig = () =>
  openForm({
    title: 'Apply a configuration',
    action: 'Show changes',
    fields: () => [
      { name: 'file', label: 'Exported file', type: 'file', required: true },
      { name: 'force', label: 'Also delete hosts that have volumes, and change those that are logged in', type: 'checkbox' },
    ],
    submit: async (values) => {
      const file = await readExport(values.entries.get('file'));
      const force = values.flag('force');
      const changes = await request('POST', `config/apply?force=${force}&dry_run=true`, file);
      if (changes.length > 0) return confirmApply(file, changes, force);

      return () => ({ title: 'Nothing to apply', body: note('ok', 'The configuration already matches the file.') });
    },
  });

/** @param {Api.Setting} setting */
const describeValue = ({ address, local_option: option }) => [
  address ?? 'not set',
  option && [h('br'), quiet(`${store.session?.machine} has the option ${option}`)],
];

/** @param {Api.Setting[]} settings */
const table = (settings) =>
  dataTable({
    noun: 'settings',
    rows: settings,
    keyOf: ({ name }) => name,
    columns: [
      { title: 'Setting', value: ({ name }) => name },
      { title: 'Value', value: ({ address }) => address ?? '', cell: describeValue },
      { title: 'Purpose', value: ({ description }) => description },
    ],
    actions: [{ label: 'Edit', one: edit }],
    empty: 'No settings.',
  });

/** @returns {Page} */
export const settingsPage = () => ({
  title: 'Settings',
  description: 'All nodes share these settings. An export also has the hosts, tokens, users, keys and alert destinations.',
  tools: [button('Export', exportConfig), button('Apply a file', applyConfig)],
  body: card({ id: 'setting-list' }, whenLoaded(load('settings'), table)),
});
