// The hosts that may log in to pools.

import { request } from './api.js';
import { copyable, formButton, words } from './form.js';
import { count } from './format.js';
import { NAME_FIELD } from './pool-volumes.js';
import { note, status, tag } from './widgets.js';

const nameFields = ({ initiators = [], groups = [] }) => [
  ['initiators', 'Initiator names', { required: true, value: initiators.join(' '), placeholder: 'iqn.2001-04.com.example:web1' }],
  ['groups', 'Groups', { value: groups.join(' '), hint: 'A host also sees the volumes that are mapped to its groups.' }],
];

const showSecret = ({ name, secret }) =>
  secret && (() => ({
    title: `CHAP credentials of ${name}`,
    body: [note('warn', 'Store the secret now. It is not shown again.'), copyable('User', name), copyable('Secret', secret)],
  }));

function actions(host) {
  const path = `hosts/${host.name}`;
  const changes = (kind, text) => ({
    [`add_${kind}`]: words(text).filter((word) => !host[kind].includes(word)),
    [`remove_${kind}`]: host[kind].filter((word) => !words(text).includes(word)),
  });
  return [
    formButton('Edit', {
      title: `Edit ${host.name}`,
      action: 'Save',
      fields: nameFields(host),
      submit: ({ initiators, groups }) => request('PATCH', path, { ...changes('initiators', initiators), ...changes('groups', groups) }),
    }),
    formButton('New secret', {
      title: `New secret for ${host.name}`,
      action: 'Generate',
      warning: 'Existing sessions continue, but cannot recover from a failover until they use the new secret.',
      submit: () => request('PATCH', path, { chap: true }).then(showSecret),
    }),
    formButton('Delete', { title: `Delete ${host.name}`, warning: 'This ends the sessions of the host.', submit: () => request('DELETE', path) }),
  ];
}

export const hosts = {
  columns: [
    ['Host', ({ name, connected }) => [name, connected && tag('logged in')]],
    ['Initiators', ({ initiators }) => initiators.join(', ')],
    ['Groups', ({ groups }) => groups.join(', ')],
    ['CHAP', ({ chap }) => (chap ? status('ok', 'required') : status('warn', 'off'))],
    ['Volumes', ({ volumes }) => count(volumes.length), 'number'],
    ['Actions', actions, 'actions'],
  ],
  create: () =>
    formButton('New host', {
      title: 'New host',
      action: 'Create',
      fields: [NAME_FIELD, ...nameFields({}), ['chap', 'Require CHAP with a generated secret', { type: 'checkbox', checked: true }]],
      submit: ({ name, initiators, groups, chap }) =>
        request('POST', 'hosts', { name, initiators: words(initiators), groups: words(groups), chap }).then(showSecret),
    }),
};
