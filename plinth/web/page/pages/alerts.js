// Current alerts, where they are sent, and the checks of `plinth doctor`.

import { path, request } from '../api.js';
import { loadHealth } from '../data.js';
import { names, sentence } from '../format.js';
import { load } from '../poll.js';
import { href } from '../route.js';
import { isAdmin, isSuperuser } from '../store.js';
import { openDialog } from '../ui/dialog.js';
import { h } from '../ui/dom.js';
import { confirmDeletion, openForm } from '../ui/form.js';
import { mark } from '../ui/marks.js';
import { dataTable } from '../ui/table.js';
import { button, card, empty, note, quiet, whenLoaded, withCode } from '../ui/widgets.js';
import { findingList } from './jobs.js';

/** The page on which each kind of alert is resolved, as a label and an address. @type {(alert: Api.Alert) => string[]} */
function remedy({ kind, pool }) {
  const poolPage = pool ? href('pools', pool) : href('pools');

  return (
    {
      disk_failed: ['Replace the disk', href('disks')],
      disk_syncing: ['Show progress', href('disks')],
      pool_full: ['Add capacity', poolPage],
      corruption: ['Show scrubs', href('scrubs')],
      mirror: ['Show mirrors', href('mirrors')],
      pool: ['Show the pool', poolPage],
    }[kind] ?? ['Show the cluster', href('cluster')]
  );
}

/** An entry of a list of class `tasks`. @type {(level: string, text: Child, action: Child, key: string) => Child} */
export const task = (level, text, action, key) => h('li', { key }, mark(level), h('div', {}, text), action);

/** @type {(alert: Api.Alert, detail?: Child) => Child} */
export function alertTask(alert, detail) {
  const [label, address] = remedy(alert);
  const where = alert.pool ? `pool ${alert.pool}` : alert.nodes.join(', ');
  const text = [h('p', {}, withCode(alert.text), where && quiet(` (${where})`)), detail];

  // Strip numbers from the key, so that an alert keeps its element while its counters change.
  return task(
    alert.level,
    text,
    address !== location.hash && h('a', { class: 'button', href: address }, label),
    alert.text.replace(/\b\d[\d.]*/g, ''),
  );
}

/** @param {Api.Health} health */
function alertList({ alerts }) {
  const items = alerts.map((alert) => alertTask(alert, alert.advice && h('p', { class: 'quiet' }, withCode(sentence(alert.advice)))));
  return items.length > 0 ? h('ul', { class: 'tasks' }, items) : empty('No alerts.');
}

const addWebhook = () =>
  openForm({
    title: 'Add a webhook',
    action: 'Add',
    intro: 'Every node posts its alerts to this URL.',
    fields: () => [{ name: 'url', label: 'URL', type: 'url', required: true, placeholder: 'https://chat.example.com/hooks/…' }],
    submit: (values) => request('POST', 'alert-destinations', { url: values.text('url') }),
  });

const sendTest = () =>
  openForm({
    title: 'Send a test alert',
    action: 'Send',
    intro: 'Every node sends a test alert to each destination.',
    async submit() {
      /** @type {{sent: string[], failures: string[]}} */
      const { sent, failures } = await request('POST', 'test-alert', {});
      return () => ({ title: 'Test alert', body: [failures.map((text) => note('bad', text)), sent.map((text) => note('ok', text))] });
    },
  });

/** @param {Api.AlertDestinations['items']} rows */
const remove = (rows) =>
  confirmDeletion({
    noun: 'destination',
    rows,
    nameOf: ({ name }) => name,
    warning: 'A deleted destination gets no more alerts.',
    remove: ({ id }) => request('DELETE', path`alert-destinations/${id}`),
  });

function destinationsCard() {
  /** @type {Loaded<Api.AlertDestinations>} */
  const destinations = load('alert-destinations', 60000);

  const body = whenLoaded(destinations, ({ items, problems }) => [
    problems.map((problem) => note('warn', problem)),
    dataTable({
      noun: 'destinations',
      rows: items,
      keyOf: ({ id }) => id,
      columns: [
        { title: 'Destination', value: ({ name }) => name },
        { title: 'Type', value: ({ kind }) => kind },
        { title: 'Nodes', value: ({ nodes }) => names(nodes), secondary: true },
      ],
      actions: [{ label: 'Delete', many: remove, danger: true }],
      empty: 'Nobody is notified of alerts. Add a webhook to get them in your chat or pager.',
    }),
  ]);

  const tools = [Boolean(destinations.data?.items.length) && button('Send a test', sendTest), button('Add a webhook', addWebhook)];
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
