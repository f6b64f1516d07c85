// The top bar: the cluster, the serving node, the user, and a warning while the data is stale.

import { clock, duration } from './format.js';
import { logOut } from './login.js';
import { changeOwnPassword } from './pages/users.js';
import { webUiUrl } from './route.js';
import { ageMs, choose, chosen, isStale, store } from './store.js';
import { h } from './ui/dom.js';
import { icon } from './ui/icons.js';
import { mark } from './ui/marks.js';
import { themeButton } from './ui/theme.js';
import { quiet } from './ui/widgets.js';

/** @param {Api.Session} session */
export function bar(session) {
  const { overview } = store;
  const isMenuOpen = chosen('menu', false);
  const toggle = {
    id: 'menu-toggle',
    key: 'menu',
    class: 'plain',
    'aria-label': 'Menu',
    'aria-controls': 'menu',
    'aria-expanded': String(isMenuOpen),
  };
  const moment = overview && h('span', { class: 'moment quiet' }, ` · updated ${clock(store.updatedAt)}`);
  const user = session.view_only ? `${session.user} (view-only)` : session.user;

  return [
    h('button', { ...toggle, onclick: () => choose('menu', !isMenuOpen) }, icon('menu')),
    h('a', { class: 'brand', href: '#/dashboard' }, h('img', { src: 'icon.svg', alt: '', width: 26, height: 26 }), 'Plinth'),
    h('span', { class: 'whose' }, overview?.cluster && h('b', {}, overview.cluster.name), ' ', quiet(`on ${session.machine}`), moment),
    themeButton(),
    h(
      'button',
      {
        id: 'account',
        key: 'user',
        class: 'plain',
        title: 'Change your password',
        'aria-label': `${user}: change password`,
        onclick: changeOwnPassword,
      },
      icon('users'),
      h('span', {}, user),
    ),
    h('button', { id: 'logout', key: 'out', class: 'plain', title: 'Log out', 'aria-label': 'Log out', onclick: logOut }, icon('logout')),
  ];
}

/** @param {Api.Session} session */
export function staleWarning(session) {
  if (!isStale()) return null;

  const { overview, failure } = store;
  // A witness does not share the users of the nodes.
  const nodes = overview?.machines.filter(({ role }) => role === 'node') ?? [];
  const others = nodes.filter((other) => other.name !== session.machine && !other.silent && webUiUrl(other));
  const links = others.map((other) => [' ', h('a', { key: other.name, href: webUiUrl(other), rel: 'noreferrer' }, other.name)]);

  const age = overview ? `The data shown is from ${clock(store.updatedAt)}, ${duration(ageMs() / 1000)} ago.` : '';
  const text = [h('b', {}, `No response from ${session.machine}`), failure ? `: ${failure}. ` : '. ', age, ' Retrying.'];
  return h('p', {}, mark('bad'), h('span', {}, text, others.length > 0 && [' Try another node:', links]));
}
