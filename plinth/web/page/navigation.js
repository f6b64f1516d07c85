// The pages, who may see them, and the menu that leads to them.

import { configurationPage } from './cluster/configuration.js';
import { clusterPage } from './cluster/page.js';
import { loadHealth, loadJobs, loadPools } from './data.js';
import { alertsPage } from './pages/alerts.js';
import { auditPage } from './pages/audit.js';
import { dashboardPage } from './pages/dashboard.js';
import { disksPage } from './pages/disks.js';
import { groupsPage } from './pages/groups.js';
import { hostsPage } from './pages/hosts.js';
import { jobsPage } from './pages/jobs.js';
import { mirrorsPage } from './pages/mirrors.js';
import { poolPage, poolsPage } from './pages/pools.js';
import { schedulesPage } from './pages/schedules.js';
import { scrubsPage } from './pages/scrubs.js';
import { settingsPage } from './pages/settings.js';
import { sharesPage } from './pages/shares.js';
import { snapshotsPage } from './pages/snapshots.js';
import { tokensPage } from './pages/tokens.js';
import { trashPage } from './pages/trash.js';
import { usersPage } from './pages/users.js';
import { volumePage, volumesPage } from './pages/volumes.js';
import { go, href, route } from './route.js';
import { wizardPage } from './setup/wizard.js';
import { choose, isAdmin, isSuperuser, store } from './store.js';
import { h } from './ui/dom.js';
import { icon } from './ui/icons.js';
import { levelOf } from './ui/marks.js';
import { button, card } from './ui/widgets.js';

/**
 * @typedef {object} Entry
 * @property {import('./ui/icons.js').IconName} name The first part of the address.
 * @property {string} title
 * @property {(...parts: string[]) => Page} page
 * @property {() => boolean} [isAllowed]
 * @property {boolean} [needsPool]
 */

/** @type {[string, Entry[]][]} */
const GROUPS = [
  ['', [{ name: 'dashboard', title: 'Dashboard', page: dashboardPage }]],
  [
    'Storage',
    [
      { name: 'pools', title: 'Pools', page: (pool) => (pool ? poolPage(pool) : poolsPage()) },
      { name: 'volumes', title: 'Volumes', page: (pool, volume) => (volume ? volumePage(pool, volume) : volumesPage()), needsPool: true },
      { name: 'shares', title: 'Shares', page: sharesPage, needsPool: true },
      { name: 'hosts', title: 'Hosts', page: hostsPage, needsPool: true },
      { name: 'disks', title: 'Disks', page: disksPage },
    ],
  ],
  [
    'Protection',
    [
      { name: 'snapshots', title: 'Snapshots', page: snapshotsPage, needsPool: true },
      { name: 'schedules', title: 'Schedules', page: schedulesPage, needsPool: true },
      { name: 'groups', title: 'Groups', page: groupsPage, needsPool: true },
      { name: 'mirrors', title: 'Mirrors', page: mirrorsPage, needsPool: true },
      { name: 'trash', title: 'Trash', page: trashPage, needsPool: true },
      { name: 'scrubs', title: 'Scrubs', page: scrubsPage, needsPool: true },
    ],
  ],
  [
    'Activity',
    [
      { name: 'alerts', title: 'Alerts', page: alertsPage },
      { name: 'jobs', title: 'Jobs', page: jobsPage },
      { name: 'audit', title: 'Audit log', page: auditPage, isAllowed: isAdmin },
    ],
  ],
  [
    'System',
    [
      { name: 'cluster', title: 'Cluster', page: clusterPage },
      {
        name: 'configuration',
        title: 'Configuration',
        page: configurationPage,
        isAllowed: () => isSuperuser() && Boolean(store.overview?.cluster),
      },
      { name: 'settings', title: 'Settings', page: settingsPage, isAllowed: isSuperuser },
      { name: 'users', title: 'Users', page: usersPage, isAllowed: isSuperuser },
      { name: 'tokens', title: 'API tokens', page: tokensPage, isAllowed: isAdmin, needsPool: true },
    ],
  ],
];

/** @type {(title: string, ...content: Child[]) => Page} */
const notice = (title, ...content) => ({ title, body: card({ id: 'notice' }, h('div', { class: 'blank' }, content)) });

/** The name of the current page. `status` is the address that earlier releases gave the cluster page. */
function pageName() {
  const [name = 'dashboard'] = route();
  return name === 'status' ? 'cluster' : name;
}

/** @returns {Page} */
export function currentPage() {
  const parts = route().slice(1);
  if (pageName() === 'setup' && isSuperuser()) return wizardPage(parts[0]);

  const entry = GROUPS.flatMap(([, entries]) => entries).find(({ name }) => name === pageName());
  if (!entry || entry.isAllowed?.() === false)
    return notice('Page not available', 'This page does not exist, or your role does not permit it.');

  if (entry.needsPool && loadPools().data?.length === 0) {
    return notice(entry.title, h('p', {}, 'There is no pool yet.'), isSuperuser() && button('Create a pool', () => go('setup'), 'primary'));
  }
  return entry.page(...parts);
}

/** Leads a superuser to the wizard if the address names no page, and the node serves nothing yet. */
export function leadToSetup() {
  const { overview } = store;
  if (route().length > 0 || !overview || !isSuperuser()) return;

  const isUnused =
    loadPools().data?.length === 0 &&
    [overview.services, overview.targets, overview.replicas, overview.file_systems].every((list) => list.length === 0);
  if (isUnused) location.replace(href('setup'));
}

/** The number beside a menu entry. @param {string} name */
function counter(name) {
  const health = loadHealth().data;
  const running = loadJobs().data?.items.filter(({ state }) => state === 'running').length;

  if (name === 'alerts' && health?.alerts.length) return h('span', { class: `counter ${levelOf(health.level)}` }, health.alerts.length);
  return name === 'jobs' && Boolean(running) && h('span', { class: 'counter info' }, running);
}

export function menu() {
  const current = pageName() === 'setup' ? 'pools' : pageName();
  const onclick = () => choose('menu', false);

  return GROUPS.map(([group, entries]) => {
    const links = entries
      .filter(({ isAllowed }) => isAllowed?.() !== false)
      .map(({ name, title }) =>
        h('a', { key: name, href: href(name), 'aria-current': name === current && 'page', onclick }, icon(name), title, counter(name)),
      );
    return h('div', { key: group }, group && h('p', {}, group), links);
  });
}
