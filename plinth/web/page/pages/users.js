// The users of the web UI.

import { changePassword, path, request } from '../api.js';
import { announceSession } from '../login.js';
import { load } from '../poll.js';
import { store } from '../store.js';
import { openForm } from '../ui/form.js';
import { dataTable } from '../ui/table.js';
import { button, card, tag, whenLoaded } from '../ui/widgets.js';

/** @type {Choice[]} */
const ROLES = [
  { value: 'view-only', label: 'View-only', detail: 'Changes nothing.' },
  { value: 'admin', label: 'Admin', detail: 'Manages volumes, hosts, mirrors and tokens, and moves services.' },
  { value: 'superuser', label: 'Superuser', detail: 'Also manages pools, disks and users. This is equivalent to root on all nodes.' },
];

/** @type {(value: string) => Field} */
const roleField = (value) => ({ name: 'role', label: 'Role', type: 'radios', value, choices: ROLES });

/** @type {(label: string, required: boolean) => Field[]} */
const passwordFields = (label, required) => [
  {
    name: 'password',
    label,
    type: 'password',
    required,
    placeholder: required ? 'at least 8 characters' : 'unchanged',
    attributes: { minlength: 8, autocomplete: 'new-password' },
  },
  { name: 'repeated', label: 'Repeat the password', type: 'password', required, attributes: { autocomplete: 'new-password' } },
];

/** @param {import('../ui/fields.js').Values} values */
function newPassword(values) {
  if (values.raw('password') !== values.raw('repeated')) throw new Error('the passwords differ');
  return values.raw('password');
}

const newUser = () =>
  openForm({
    title: 'New user',
    action: 'Create',
    fields: () => [{ name: 'name', label: 'Name', required: true }, ...passwordFields('Password', true), roleField('admin')],
    submit: (values) => request('POST', 'users', { name: values.text('name'), password: newPassword(values), role: values.text('role') }),
  });

/** Names the user as the dialog has shown it, so that a request fails if that user has changed since. @param {Api.User} user */
const target = ({ id, version }) => path`users/id/${id}?version=${version}`;

/** @param {Api.User} user */
const edit = (user) =>
  openForm({
    title: `Edit ${user.name}`,
    action: 'Save',
    intro: 'A change ends the sessions of the user.',
    fields: () => [roleField(user.role), ...passwordFields('New password', false)],
    submit: async (values) => {
      const role = values.text('role') === user.role ? undefined : values.text('role');
      const password = newPassword(values) || undefined;

      return (role || password) && request('PATCH', target(user), { role, password });
    },
  });

/** @param {Api.User} user */
const remove = (user) =>
  openForm({
    title: `Delete user ${user.name}`,
    action: 'Delete',
    danger: true,
    warning: 'This ends the sessions of the user, and revokes the API tokens that the user has created.',
    submit: () => request('DELETE', target(user)),
  });

export const changeOwnPassword = () =>
  openForm({
    title: 'Change your password',
    action: 'Save',
    intro: 'This ends your other sessions.',
    fields: () => [
      { name: 'current', label: 'Current password', type: 'password', required: true, attributes: { autocomplete: 'current-password' } },
      ...passwordFields('New password', true),
    ],
    submit: (values) => changePassword(values.raw('current'), newPassword(values)).then(announceSession),
  });

/** @param {Api.User} user */
const isOther = ({ name }) => name !== store.session?.user;

/** @param {{users: Api.User[]}} reply */
const table = ({ users }) =>
  dataTable({
    noun: 'users',
    rows: users,
    keyOf: ({ name }) => name,
    columns: [
      { title: 'User', value: ({ name }) => name, cell: (user) => [user.name, !isOther(user) && tag('you')] },
      { title: 'Role', value: ({ role }) => role },
    ],
    actions: [
      { label: 'Edit', one: edit, applies: isOther },
      { label: 'Delete', one: remove, applies: isOther, danger: true },
    ],
    empty: 'No users.',
  });

/** @returns {Page} */
export const usersPage = () => ({
  title: 'Users',
  description: 'These users can log in to the web UI.',
  tools: button('New user', newUser, 'primary'),
  body: card({ id: 'user-list' }, whenLoaded(load('users'), table)),
});
