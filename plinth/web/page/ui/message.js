// Displays the daemon's messages. They name commands, so each command that the web UI can replace becomes a link to its page.

import { bytes } from '../format.js';
import { href } from '../route.js';
import { closeDialog } from './dialog.js';
import { h } from './dom.js';

/** The words after `plinth`, the page, and the button on it. The first match applies, and one without a page stays a command. */
const EQUIVALENTS = [
  ['pool add-disk', 'Pools', 'Add disks'],
  ['pool add-peer', 'Pools', 'Add a second node'],
  ['pool address add', 'Pools', 'Add an address'],
  ['pool audit', 'Audit log'],
  ['pool delete', 'Pools', 'Delete'],
  ['pool export', 'Pools', 'Export'],
  ['pool grow', 'Pools', 'Grow'],
  ['pool import', 'Pools', 'Import'],
  ['pool integrity accept', 'Scrubs', 'Accept the damage'],
  ['pool integrity status', 'Scrubs'],
  ['pool integrity', 'Scrubs', 'Settings'],
  ['pool key new-recovery-key', 'Pools', 'New recovery key'],
  ['pool key recover', 'Pools', 'Recover'],
  ['pool key rewrap', 'Pools', 'Rewrap'],
  ['pool list', 'Pools'],
  ['pool move', 'Pools', 'Move'],
  ['pool remove-disk', 'Pools', 'Disk removal'],
  ['pool replace-disk', 'Disks', 'Replace'],
  ['pool replace-node', 'Pools', 'Replace the peer'],
  ['pool scrub', 'Scrubs', 'Scrub now'],
  ['pool show', 'Pools'],
  ['pool upgrade', 'Pools', 'Upgrade'],
  ['volume delete', 'Volumes', 'Delete'],
  ['volume list', 'Volumes'],
  ['volume cancel-move', 'Volumes', 'Moves'],
  ['volume clone', 'Volumes', 'Clone'],
  ['volume imports', 'Volumes', 'Imports'],
  ['volume label', 'Volumes', 'Edit labels'],
  ['volume limit', 'Volumes', 'Edit'],
  ['volume map', 'Volumes', 'Map'],
  ['volume move', 'Volumes', 'Move'],
  ['volume moves', 'Volumes', 'Moves'],
  ['volume reserve', 'Volumes', 'Edit'],
  ['volume resize', 'Volumes', 'Edit'],
  ['volume unmap', 'Volumes', 'Unmap'],
  ['snapshot list', 'Snapshots'],
  ['snapshot unmap', 'Snapshots', 'Unmap'],
  ['group remove', 'Groups'],
  ['host create', 'Hosts', 'New host'],
  ['host list', 'Hosts'],
  ['host release-luns', 'Hosts', 'Release'],
  ['host stale-luns', 'Hosts', 'Stale LUNs'],
  ['host update', 'Hosts', 'Edit'],
  ['mirror accept', 'Mirrors', 'Receive a mirror'],
  ['mirror add', 'Mirrors', 'Add volumes'],
  ['mirror delete', 'Mirrors', 'Delete'],
  ['mirror failback', 'Mirrors', 'Fail back'],
  ['mirror list', 'Mirrors'],
  ['mirror promote', 'Mirrors', 'Promote'],
  ['mirror remove', 'Mirrors'],
  ['mirror show', 'Mirrors'],
  ['mirror sync', 'Mirrors', 'Copy now'],
  ['mirror test', 'Mirrors', 'Test'],
  ['token create', 'API tokens', 'New token'],
  ['disk forget', 'Disks', 'Forget'],
  ['disk list', 'Disks'],
  ['replica explain', 'Cluster', 'Replicas'],
  ['replica status', 'Cluster', 'Replicas'],
  ['service explain', 'Cluster', 'Services'],
  ['doctor --local'],
  ['doctor', 'Alerts', 'Check the nodes'],
  ['test-alert', 'Alerts', 'Send a test'],
];

/** Advice for the command line, and what the user of a form does instead. @type {[RegExp, string][]} */
const FORM_WORDING = [
  [/(?:use )?--overwrite to (?:discard|destroy) (?:it|the data)/g, 'select "Destroy the data" to erase it'],
  [/omit --overwrite/g, 'select disks without data'],
  [/delete them first, or use --snapshots/g, 'start again to delete them too'],
  [/use --ignore-checks/g, 'select "Continue although a check has failed"'],
  [/use --suffix/g, 'choose another suffix'],
  [/with --prefix/g, 'with a prefix'],
  [/add --force/g, 'confirm that in the form'],
  [/add --cancel to it/g, 'cancel it there'],
  [/ with --(?:disk|old)\b/g, ''],
  [/ \(--witness or --quorum-disk\)/g, ', such as a witness'],
  [/invalid --(address|node|name)\b/g, 'invalid $1'],
  [/run the same command again|repeat (?:that|the) command/g, 'start the same action again'],
];

/** @param {string} text */
const reworded = (text) =>
  FORM_WORDING.reduce((current, [pattern, replacement]) => current.replace(pattern, replacement), text).replace(
    /\b(\d{7,}) (usable )?bytes\b(?! per)/g,
    (_, size, usable = '') => `${bytes(Number(size))} (${Number(size).toLocaleString('en-US')} ${usable}bytes)`,
  );

/** @type {Record<string, string>} */
const PAGE_NAMES = { 'Audit log': 'audit', 'API tokens': 'tokens' };

/** @param {string} command */
function equivalent(command) {
  const [words, page, button] = EQUIVALENTS.find(([start]) => `${command} `.startsWith(`plinth ${start} `)) ?? [];
  if (!words || !page) return null;

  // A pool that must be recovered before its import has no page yet.
  const [pool] = page === 'Pools' && button !== 'Recover' ? (/^[a-z][a-z0-9-]*/.exec(command.slice(`plinth ${words} `.length)) ?? []) : [];
  const address = pool ? href('pools', pool) : href(PAGE_NAMES[page] ?? page.toLowerCase());
  return h(
    'a',
    { class: 'equivalent', href: address, title: command, onclick: closeDialog },
    [page, pool, button].filter(Boolean).join(' › '),
  );
}

/** @param {string} text */
export const linksToPage = (text) => text.split('`').some(equivalent);

/** Shows the parts of a message between backticks as links or as code. @type {(text: string) => Child} */
export function message(text) {
  const parts = text.split('`');
  const links = parts.map((part, index) => index % 2 === 1 && equivalent(part));

  return parts.map((part, index) => {
    if (index % 2 === 1) return links[index] || h('code', {}, part);

    const prose = reworded(part);
    return links[index + 1] ? prose.replace(/\brun $/, 'use ').replace(/\bRun $/, 'Use ') : prose;
  });
}
