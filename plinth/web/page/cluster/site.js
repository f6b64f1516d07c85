// The buttons for a node's maintenance, an upgrade of all hosts, and a shutdown of the site.

import { path, request } from '../api.js';
import { dateTime, names, sentence } from '../format.js';
import { jobDialog, previewAndRun } from '../pages/jobs.js';
import { load } from '../poll.js';
import { isStale, isSuperuser } from '../store.js';
import { openDialog } from '../ui/dialog.js';
import { h } from '../ui/dom.js';
import { openForm } from '../ui/form.js';
import { button, note, whenLoaded } from '../ui/widgets.js';

/** @typedef {{state: string, node: string, started: number, done: string[], remaining: string[], skipped: string[], error: string | null}} Upgrade */

const UPGRADE_PATH = 'cluster/upgrade';

/** @type {(text: string, label: string, onclick: () => unknown) => HTMLElement} */
const dialogButton = (text, label, onclick) =>
  h(
    'button',
    {
      class: 'action',
      'aria-label': label,
      'aria-haspopup': 'dialog',
      'aria-disabled': isStale() && 'true',
      onclick: () => isStale() || onclick(),
    },
    `${text}…`,
  );

/** @param {Api.Machine} node */
function maintenanceForm({ name, drained }) {
  const target = path`nodes/${name}/maintenance`;

  if (drained) {
    return openForm({
      title: `End maintenance of ${name}`,
      action: 'End maintenance',
      intro: 'The node runs pools and services again, and its replicas catch up.',
      submit: () => request('DELETE', target).then(jobDialog),
    });
  }

  return openForm({
    title: `Maintenance of ${name}`,
    action: 'Check',
    intro: 'Moves the pools and services of the node away, so that you can restart it.',
    fields: () => [{ name: 'force', label: 'Continue even if a pool would stop or quorum would be lost', type: 'checkbox' }],
    submit: (values) => previewAndRun({ path: target, body: { force: values.flag('force') } }, 'Begin maintenance'),
  });
}

/** @param {Api.Machine} node */
export function maintenanceButton(node) {
  const text = node.drained ? 'End maintenance' : 'Maintenance';
  return isSuperuser() && node.role === 'node' && dialogButton(text, `${text} of ${node.name}`, () => maintenanceForm(node));
}

const upgradeForm = () =>
  openForm({
    title: 'Upgrade the cluster',
    action: 'Check',
    intro: 'Runs a command on each host in turn, while the others serve the pools. It stops at the first problem.',
    fields: () => [
      {
        name: 'command',
        label: 'Shell command',
        required: true,
        placeholder: 'apt-get update && apt-get -y upgrade && reboot',
        hint: 'It runs as root, without a terminal, and may reboot the host.',
      },
    ],
    submit(values) {
      const command = values.text('command');
      return previewAndRun({ path: UPGRADE_PATH, body: { command: ['sh', '-c', command] } }, 'Upgrade', h('pre', {}, command));
    },
  });

const resumeForm = () =>
  openForm({
    title: 'Resume the upgrade',
    action: 'Resume',
    intro: 'A command that has failed runs again.',
    submit: () => request('POST', `${UPGRADE_PATH}/resume`, {}).then(jobDialog),
  });

const cancelForm = () =>
  openForm({
    title: 'Cancel the upgrade',
    action: 'Cancel the upgrade',
    danger: true,
    warning: 'The remaining hosts do not run the command. A node that is in maintenance stays there.',
    submit: () => request('DELETE', UPGRADE_PATH).then(() => null),
  });

/** @param {Upgrade} upgrade */
const upgradeView = ({ state, node, started, done, remaining, skipped, error }) => [
  h('p', {}, `The upgrade that ${node} started ${dateTime(started)} is ${state}.`),
  done.length > 0 && h('p', {}, `Done: ${names(done)}.`),
  remaining.length > 0 && h('p', {}, `Remaining: ${names(remaining)}.`),
  skipped.length > 0 && note('warn', `Run the command on ${names(skipped)} yourself.`),
  error && note('bad', sentence(error)),
];

/** @returns {DialogContent} */
function upgradeDialog() {
  /** @type {Loaded<{upgrade: Upgrade | null}>} */
  const latest = load(UPGRADE_PATH, 5000);
  const state = latest.data && (latest.data.upgrade?.state ?? 'done');

  return {
    title: 'Upgrade',
    body: whenLoaded(latest, ({ upgrade }) => (upgrade ? upgradeView(upgrade) : h('p', {}, 'There has been no upgrade yet.'))),
    buttons: [
      (state === 'done' || state === 'canceled') && button('New upgrade…', upgradeForm, 'primary'),
      state === 'stopped' && [button('Cancel the upgrade…', cancelForm), button('Resume…', resumeForm, 'primary')],
    ],
  };
}

const shutdownForm = () =>
  openForm({
    title: 'Shut the site down',
    action: 'Check',
    intro: 'Stops all services, and the pools that can fail over. Unreplicated pools keep their sessions until their node is off.',
    warning: 'This page then stops working. To start the site, boot its hosts in any order, or run `pcs cluster start --all` on a node.',
    fields: () => [
      { name: 'power_off', label: 'Power the nodes and the witness off', type: 'checkbox' },
      { name: 'force', label: 'Continue even if a pool has a copy that is not up to date', type: 'checkbox' },
    ],
    submit: (values) =>
      previewAndRun({ path: 'cluster/shutdown', body: { power_off: values.flag('power_off'), force: values.flag('force') } }, 'Shut down'),
  });

export const siteButtons = () =>
  isSuperuser() && [
    dialogButton('Upgrade', 'Upgrade the cluster', () => openDialog(upgradeDialog)),
    dialogButton('Shut down', 'Shut the site down', shutdownForm),
  ];
