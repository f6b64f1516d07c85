// The entry point, which assembles the sections.
//
// A section has an `id`, a `title`, and functions that take the overview: `draw`, and optionally `entries`, `shown`, `summary` and
// `tools`. Its health level is the worst level of its entries. A section with no entries is omitted, unless `shown` overrides that.

import { balancers } from './balancers.js';
import { bar, stale } from './bar.js';
import { disks } from './disks.js';
import { byId, h, show } from './dom.js';
import { fileSystems } from './file-systems.js';
import { jobs } from './jobs.js';
import { locks } from './locks.js';
import { begin } from './login.js';
import { machines } from './machines.js';
import { levelOf, mark, worst } from './marks.js';
import { provisioning, viewLinks } from './provisioning.js';
import { replicas } from './replicas.js';
import { viewName } from './route.js';
import { services } from './services.js';
import { changed, isStale, store, watch } from './store.js';
import { targets } from './targets.js';
import { timeline } from './timeline.js';
import { headline, verdict, verdictLevel } from './verdict.js';
import { volumes } from './volumes.js';
import { note, quiet } from './widgets.js';

const SECTIONS = [machines, services, targets, replicas, volumes, fileSystems, locks, balancers, disks];
const SIDE = [jobs, timeline];
const CONTAINER_IDS = ['bar', 'contents', 'stale', 'verdict', 'sections', 'side', 'spoken', 'views', 'provisioning'];

function present(sections) {
  const { overview } = store;
  return overview ? sections.filter(({ shown, entries }) => shown?.(overview) ?? (!entries || entries(overview).length > 0)) : [];
}

function card({ id, title, summary, tools, draw }) {
  const { overview } = store;
  const head = [h('h2', { id: `${id}-title` }, title)];
  let body;
  try {
    head.push(summary && quiet(summary(overview)), tools && h('div', { class: 'tools' }, tools(overview)));
    body = draw(overview);
  } catch (error) {
    // A rendering error in one section must not stop the others from updating.
    console.error(error);
    body = note('bad', `Cannot display this section: ${error.message}. Reload the page.`);
  }
  return h('section', { class: 'card', id, key: id, tabindex: -1, 'aria-labelledby': `${id}-title` }, h('header', {}, head), body);
}

function link({ id, title, entries }) {
  const level = entries && (isStale() ? 'unknown' : worst(entries(store.overview)));
  return h('a', { key: id, href: `#${id}` }, entries && mark(level), title);
}

function draw() {
  if (!store.session) {
    CONTAINER_IDS.forEach((id) => show(byId(id)));
    document.title = 'Plinth';
    return;
  }
  // A hidden tab does not poll, so its title omits the status.
  const name = store.overview?.cluster?.name ?? store.session.machine;
  document.title = [!document.hidden && headline(), name, 'Plinth'].filter(Boolean).join(' · ');
  if (document.hidden) return;
  byId('state').classList.toggle('stale', isStale());
  byId('verdict').className = levelOf(verdictLevel());
  show(byId('spoken'), headline());
  show(byId('bar'), bar());
  show(byId('stale'), stale());
  show(byId('views'), viewLinks());
  show(byId('provisioning'), viewName() && provisioning());
  byId('provisioning').hidden = !viewName();
  ['state', 'contents'].forEach((id) => byId(id).toggleAttribute('hidden', Boolean(viewName())));
  if (viewName()) return;
  show(byId('verdict'), verdict());
  show(byId('contents'), present([...SECTIONS, timeline]).map(link));
  show(byId('sections'), present(SECTIONS).map(card));
  show(byId('side'), present(SIDE).map(card));
}

watch(draw);
// Keep the displayed ages current while no response arrives.
setInterval(() => store.session && isStale() && changed(), 1000);
// Keep the focused element from being hidden behind the top bar, whose height varies.
new ResizeObserver(() => {
  document.documentElement.style.scrollPaddingTop = `${byId('top').offsetHeight + 12}px`;
}).observe(byId('top'));
begin();
