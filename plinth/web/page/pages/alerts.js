// Current alerts, where they are sent, and the checks of `plinth doctor`.

import { path, request } from '../api.js';
import { loadHealth } from '../data.js';
import { names, sentence } from '../format.js';
import { load } from '../poll.js';
import { href } from '../route.js';
import { isAdmin, isSuperuser, store } from '../store.js';
import { openDialog } from '../ui/dialog.js';
import { h, present } from '../ui/dom.js';
import { confirmDeletion, openForm } from '../ui/form.js';
import { mark } from '../ui/marks.js';
import { linksToPage, message } from '../ui/message.js';
import { dataTable } from '../ui/table.js';
import { button, card, empty, note, whenLoaded } from '../ui/widgets.js';
import { findingList } from './jobs.js';

/** The page on which each kind of alert is resolved, as a label and an address. Other advice has its own links. @param {Api.Alert} alert */
function remedy({ kind, pool, advice }) {
  if (pool?.includes('@')) return [];

  const poolPage = pool ? href('pools', pool) : href('pools');

  return (
    {
      disk_failed: ['Replace the disk', href('disks')],
      disk_syncing: ['Show progress', href('disks')],
      pool_full: ['Add capacity', poolPage],
      corruption: ['Show scrubs', href('scrubs')],
      mirror: ['Show mirrors', href('mirrors')],
      pool: ['Show the pool', poolPage],
    }[kind] ?? (advice && linksToPage(advice) ? [] : ['Show the cluster', href('cluster')])
  );
}

/** An entry of a list of class `tasks`. @type {(level: string, text: Child, action: Child, key: string) => Child} */
export const task = (level, text, action, key) => h('li', { key }, mark(level), h('div', {}, text), action);

/** What to do, as one step for each problem. @param {Api.Alert} alert */
function stepsOf({ kind, pool, advice }) {
  const drained = store.overview?.machines.find((node) => node.drained);
  if (kind === 'peer_disconnected' && drained)
    return [`${drained.name} is in maintenance. End that on the Cluster page when you have finished`];

  const replacePeer = `start the other node, and check its network. If it is lost, reinstall it, and run \`plinth pool replace-node ${pool}\``;
  return present([kind === 'peer_disconnected' && replacePeer, ...new Set(advice?.split('\n'))]);
}

/** @param {Api.Alert} alert */
export function alertTask(alert) {
  const [label, address] = remedy(alert);
  const subject = alert.pool ? `Pool ${alert.pool}` : alert.nodes.join(', ');
  const steps = stepsOf(alert).map((step) => h('p', { class: 'quiet' }, message(sentence(step))));
  const text = [h('p', {}, subject && h('b', {}, `${subject}: `), message(alert.text)), steps];

  // Strip numbers from the key, so that an alert keeps its element while its counters change.
  return task(
    alert.level,
    text,
    address && address !== location.hash && h('a', { class: 'button', href: address }, label),
    alert.text.replace(/\b\d[\d.]*/g, ''),
  );
}

/** @param {Api.Health} health */
function alertList({ alerts }) {
  return alerts.length > 0 ? h('ul', { class: 'tasks' }, alerts.map(alertTask)) : empty('No alerts.');
}

/** Errors name a destination by this part of its ID, because several can have the same host. @param {string} id */
const shortId = (id) => id.slice(0, 4);

const addWebhook = () =>
  openForm({
    title: 'Add a webhook',
    action: 'Add',
    intro: 'Every node posts its alerts to this URL.',
    fields: () => [{ name: 'url', label: 'URL', type: 'url', required: true, placeholder: 'https://chat.example.com/hooks/…' }],
    submit: (values) => request('POST', 'alert-destinations', { url: values.text('url') }),
  });

/** @param {import('../ui/fields.js').Values} values */
function mailUrl(values) {
  const encryption = values.text('encryption');
  const user = values.text('user');
  const login = user ? `${encodeURIComponent(user)}:${encodeURIComponent(values.raw('password'))}@` : '';
  const recipients = values.words('to').map(encodeURIComponent);
  const query = `from=${encodeURIComponent(values.text('from'))}&to=${recipients.join(',')}${encryption === 'none' ? '&tls=none' : ''}`;

  return `${encryption === 'tls' ? 'smtps' : 'smtp'}://${login}${values.text('server')}?${query}`;
}

const addEmail = () =>
  openForm({
    title: 'Add e-mail recipients',
    action: 'Add',
    intro: 'Every node sends its alerts through this mail server.',
    fields: (values) => [
      { name: 'to', label: 'Recipients', required: true, placeholder: 'ops@example.com, ann@example.com' },
      { name: 'from', label: 'Sender', required: true, placeholder: 'san@example.com' },
      { name: 'server', label: 'Mail server', required: true, placeholder: 'mail.example.com, or with :PORT' },
      {
        name: 'encryption',
        label: 'Encryption',
        type: 'select',
        choices: [
          { value: 'starttls', label: 'STARTTLS (port 587)' },
          { value: 'tls', label: 'TLS (port 465)' },
          { value: 'none', label: 'None, without a password (port 25)' },
        ],
      },
      values.text('encryption') !== 'none' && { name: 'user', label: 'User' },
      values.text('encryption') !== 'none' && { name: 'password', label: 'Password', type: 'password' },
    ],
    submit: (values) => request('POST', 'alert-destinations', { url: mailUrl(values) }),
  });

const sendTest = () =>
  openForm({
    title: 'Send a test alert',
    action: 'Send',
    intro: 'Every node sends a test alert to each destination.',
    async submit() {
      /** @type {{sent: string[], failures: string[]}} */
      const { sent, failures } = await request('POST', 'test-alert', {});
      return () => ({
        title: 'Test alert',
        body: [failures.map((text) => note('bad', text)), sent.map((text) => note('ok', `Sent by ${text}`))],
      });
    },
  });

/** @param {Api.AlertDestinations['items']} rows */
const remove = (rows) =>
  confirmDeletion({
    noun: 'destination',
    rows,
    nameOf: ({ id, name }) => `${name} (ID ${shortId(id)})`,
    warning: 'A deleted destination gets no more alerts.',
    remove: ({ id }) => request('DELETE', path`alert-destinations/${id}`),
  });

/** A node that has joined later lacks the destinations of the others. @param {Api.AlertDestinations['items'][number]} destination */
function missingNodesNote({ kind, name, nodes }) {
  const missing =
    store.overview?.machines.filter((node) => node.role === 'node' && !nodes.includes(node.name)).map((node) => node.name) ?? [];
  return kind !== 'script' && missing.length > 0 && note('warn', `${name} gets no alerts from ${names(missing)}. Add it again.`);
}

function destinationsCard() {
  /** @type {Loaded<Api.AlertDestinations>} */
  const destinations = load('alert-destinations', 60000);

  const body = whenLoaded(destinations, ({ items, problems }) => [
    problems.map((problem) => note('warn', problem)),
    problems.length === 0 && items.map(missingNodesNote),
    dataTable({
      noun: 'destinations',
      rows: items,
      keyOf: ({ id }) => id,
      columns: [
        { title: 'Destination', value: ({ name }) => name },
        { title: 'ID', value: ({ id }) => shortId(id) },
        { title: 'Type', value: ({ kind }) => kind },
        { title: 'Nodes', value: ({ nodes }) => names(nodes), secondary: true },
      ],
      actions: [{ label: 'Delete', many: remove, danger: true }],
      empty: 'Nobody is notified of alerts. Add e-mail recipients, or a webhook for your chat or pager.',
    }),
  ]);

  const tools = [
    Boolean(destinations.data?.items.length) && button('Send a test', sendTest),
    button('Add a webhook', addWebhook),
    button('Add e-mail', addEmail),
  ];
  return card({ id: 'destinations', title: 'Notifications', tools }, body);
}

/** @returns {DialogContent} */
function checksDialog() {
  /** @type {Loaded<{nodes: string[], findings: Api.Finding[]}>} */
  const report = load('doctor', 30000);
  const body = whenLoaded(
    report,
    ({ nodes, findings }) => findingList(findings) || note('ok', `All checks have passed on ${names(nodes)}.`),
  );

  return { title: 'Checks of the nodes and networks', body, wide: true };
}

/** @returns {Page} */
export const alertsPage = () => ({
  title: 'Alerts',
  tools: isAdmin() && button('Check the nodes', () => openDialog(checksDialog)),
  body: [card({ id: 'alert-list', title: 'Current alerts' }, whenLoaded(loadHealth(), alertList)), isSuperuser() && destinationsCard()],
});
