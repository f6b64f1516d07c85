// The entry point, which draws the current page inside the frame.

import { Failure } from './api.js';
import { bar, staleWarning } from './bar.js';
import { begin } from './login.js';
import { currentPage, leadToSetup, menu } from './navigation.js';
import { verdict } from './pages/dashboard.js';
import { otherPoolsNotes } from './pages/other-pools.js';
import { changed, choose, chosen, forgetPageChoices, isStale, store, watch } from './store.js';
import { byId, h, present, show } from './ui/dom.js';
import { note } from './ui/widgets.js';

const CONTAINER_IDS = ['bar', 'stale', 'menu', 'main', 'spoken'];

/** A rendering error must not stop the frame from updating. @returns {Page} */
function pageOrError() {
  try {
    return currentPage();
  } catch (error) {
    console.error(error);
    return { title: 'Error', body: note('bad', `Cannot display this page: ${Failure.of(error).message}. Reload the page.`) };
  }
}

/** @param {Page} page */
function pageView({ title, parent, badge, description, tools, body }) {
  const heading = h('div', { class: 'title' }, parent && h('a', { href: parent[1] }, parent[0]), h('h1', {}, title), badge);
  const header = h(
    'header',
    { class: 'page-head' },
    h('div', {}, heading, description && h('p', { class: 'quiet' }, description)),
    h('div', { class: 'tools' }, tools),
  );

  const notes = otherPoolsNotes();
  return h(
    'div',
    { key: location.hash, class: 'stack' },
    header,
    h('div', { key: 'other-pools', class: 'stack', hidden: notes.length === 0 }, notes),
    body,
  );
}

function draw() {
  const { session, overview } = store;
  if (!session) {
    for (const id of CONTAINER_IDS) show(byId(id));
    document.title = 'Plinth';
    return;
  }

  // A hidden tab does not poll, so its title omits the status.
  const page = pageOrError();
  const { level, headline } = verdict();
  const problem = !document.hidden && !['ok', 'info'].includes(level) && headline;
  document.title = present([problem, page.title, overview?.cluster?.name ?? session.machine, 'Plinth']).join(' · ');

  byId('page').classList.toggle('stale', isStale());
  byId('page').classList.toggle('menu-open', chosen('menu', false));
  show(byId('spoken'), headline);
  show(byId('bar'), bar(session));
  show(byId('stale'), staleWarning(session));
  show(byId('menu'), menu());
  show(byId('main'), pageView(page));

  leadToSetup();
}

watch(draw);

window.addEventListener('hashchange', () => {
  forgetPageChoices();
  choose('menu', false);
  scrollTo(0, 0);
  byId('main').focus({ preventScroll: true });
});
byId('skip').addEventListener('click', () => byId('main').focus());

// Keep the displayed ages current while no response arrives.
setInterval(() => store.session && isStale() && changed(), 1000);

// The top bar's height varies, and it must hide neither the menu nor the focused element.
new ResizeObserver(() => document.documentElement.style.setProperty('--top', `${byId('top').offsetHeight}px`)).observe(byId('top'));

begin();
