// The keys of encrypted pools. A recovery key exists only in the open dialog and in the body of a request or reply.

import { path, request } from '../api.js';
import { loadPools } from '../data.js';
import { load } from '../poll.js';
import { isSuperuser } from '../store.js';
import { h } from '../ui/dom.js';
import { choicesOf, nameField } from '../ui/fields.js';
import { confirmationField, openForm } from '../ui/form.js';
import { button, card, code, copyable, note, properties, status } from '../ui/widgets.js';

const RECOVERY_KEY_USE = "If the nodes' system disks are lost, only the recovery key unlocks the pool and its backups.";

/** @type {(value?: string) => Field} */
export const credentialField = (value) => ({
  ...nameField(value, 'systemd credential'),
  name: 'credential',
  required: false,
  placeholder: 'none',
  hint: 'The daemon must have it on every node. Without one, the nodes keep a generated key on their system disks.',
});

/** @param {Api.Pool} pool */
export const lacksRecoveryKey = ({ encryption }) => encryption?.recovery_key_id === null;

/** Creates a pool's first recovery key, or replaces it. @param {Api.Pool} pool */
export function newRecoveryKey({ name, encryption }) {
  const oldId = encryption?.recovery_key_id;

  openForm({
    title: `${oldId ? 'Replace' : 'Create'} the recovery key of ${name}`,
    action: oldId ? 'Replace' : 'Show the key',
    danger: Boolean(oldId),
    intro: 'The new key is shown only once. Be ready to store it away from the nodes.',
    warning: oldId && 'The current recovery key will no longer unlock the pool. Keep it, because the earlier backups still need it.',
    fields: () => [oldId && confirmationField(name)],
    async submit() {
      /** @type {Api.Pool} */
      const current = await request('GET', path`pools/${name}`);
      if (current.encryption && current.encryption.recovery_key_id !== oldId)
        throw new Error(
          `the recovery key of ${name} has changed meanwhile; if nobody has stored it, close this dialog and replace the key`,
        );

      /** @type {{recovery_key: string}} */
      const reply = await request('POST', path`pools/${name}/key/new-recovery-key`, {});
      return () => ({
        title: `Recovery key of ${name}`,
        wide: true,
        body: [
          note('warn', `Store the key away from the nodes now. It is not shown again. ${RECOVERY_KEY_USE}`),
          copyable('Recovery key', reply.recovery_key),
        ],
      });
    },
  });
}

/** @param {Api.Pool} pool */
export const missingKeyNote = (pool) =>
  lacksRecoveryKey(pool) &&
  note(
    'warn',
    `Pool ${pool.name} has no recovery key yet. ${RECOVERY_KEY_USE} `,
    isSuperuser() ? button('Create the recovery key', () => newRecoveryKey(pool), 'link') : 'A superuser must create it.',
  );

/** @type {(name: string, encryption: Api.Encryption) => void} */
const rewrap = (name, { credential }) =>
  openForm({
    title: `Rewrap ${name}`,
    action: 'Rewrap',
    intro:
      'This replaces the key with which the nodes unlock the pool. The pool stays in use, its data is not rewritten, and the recovery key stays valid.',
    fields: (values) => [
      credentialField(),
      credential &&
        !values.text('credential') && {
          name: 'drops_credential',
          label: `Replace the credential ${credential} with a key on the nodes' system disks`,
          type: 'checkbox',
          required: true,
        },
    ],
    submit: (values) => request('POST', path`pools/${name}/key/rewrap`, { credential: values.text('credential') || undefined }),
  });

/** The API does not say which of the offline and importable pools are encrypted. @returns {Field} */
function lockedPoolField() {
  /** @type {Loaded<Api.ImportableDisk[]>} */
  const { data, error } = load('importable-pools', 30000);
  const offline = loadPools().data?.filter(({ state }) => state === 'offline') ?? [];
  const choices = choicesOf([...new Set([...offline, ...(data ?? [])].map(({ name }) => name))]);
  const empty = data ? 'No pool is offline, and no unused disk holds one.' : (error?.message ?? 'Searching…');

  return { name: 'pool', label: 'Pool', type: 'radios', required: true, choices, empty };
}

/** Without a pool, the form asks for one. @param {Api.Pool} [pool] */
export const recoverPool = (pool) =>
  openForm({
    title: `Recover ${pool?.name ?? 'an encrypted pool'}`,
    action: 'Recover',
    intro: 'This unlocks an encrypted pool whose key the nodes lack. Use the web UI of the node that has failed to open or import it.',
    // The browser would offer to save the contents of a password field.
    fields: () => [!pool && lockedPoolField(), { name: 'recovery_key', label: 'Recovery key', required: true }],
    async submit(values) {
      const name = pool?.name ?? values.text('pool');
      if (!name) throw new Error('select a pool');

      await request('POST', path`pools/${name}/key/recover`, { recovery_key: values.text('recovery_key') });
      return () => ({
        title: `Recover ${name}`,
        body: [
          note('ok', `The nodes can unlock ${name} now. If its import has failed, import it again.`),
          h('p', {}, 'Once the pool is online, it gets a new key on the system disks. To return to a credential, rewrap it.'),
        ],
      });
    },
  });

/** @param {Api.Pool} pool */
export function encryptionCard(pool) {
  const { name, encryption } = pool;
  if (!encryption) return null;

  const { credential, key_id, recovery_key_id } = encryption;
  const tools = isSuperuser() && [button('Rewrap', () => rewrap(name, encryption)), button('New recovery key', () => newRecoveryKey(pool))];

  return card(
    { id: 'encryption', title: 'Encryption', tools },
    properties([
      ['Cipher', 'AES-256-XTS'],
      ['Unlocked with', credential ? `the credential ${credential}` : 'a key on the system disks'],
      ['Key ID', code(key_id)],
      ['Recovery key ID', recovery_key_id ? code(recovery_key_id) : status('warn', 'none yet')],
    ]),
  );
}
