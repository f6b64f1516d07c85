// Puts the page together.
//
// A section has an `id`, a `title` and functions of the overview: `draw`, and where it wants them `things` (whose worst level is its
// own; without any it is left out, unless `shown` says otherwise), `summary` and `tools`.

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
import { replicas } from './replicas.js';
import { services } from './services.js';
import { changed, isStale, known, watch } from './store.js';
import { targets } from './targets.js';
import { timeline } from './timeline.js';
import { headline, verdict, verdictLevel } from './verdict.js';
import { volumes } from './volumes.js';
import { note, quiet } from './widgets.js';

const SECTIONS = [machines, services, targets, replicas, volumes, fileSystems, locks, balancers, disks];
const SIDE = [jobs, timeline];
const PLACES = ['bar', 'contents', 'stale', 'verdict', 'sections', 'side', 'spoken'];

function present(sections) {
  const { overview } = known;
  return overview ? sections.filter(({ shown, things }) => shown?.(overview) ?? (!things || things(overview).length > 0)) : [];
}

function card({ id, title, summary, tools, draw }) {
  const { overview } = known;
  const head = [h('h2', { id: `${id}-title` }, title)];
  let body;
  try {
    head.push(summary && quiet(summary(overview)), tools && h('div', { class: 'tools' }, tools(overview)));
    body = draw(overview);
  } catch (error) {
    // One section that cannot be drawn must not leave all others as they were.
    console.error(error);
    body = note('bad', `This cannot be shown: ${error.message}. Load the page anew.`);
  }
  return h('section', { class: 'card', id, key: id, tabindex: -1, 'aria-labelledby': `${id}-title` }, h('header', {}, head), body);
}

function link({ id, title, things }) {
  const level = things && (isStale() ? 'unknown' : worst(things(known.overview)));
  return h('a', { key: id, href: `#${id}` }, things && mark(level), title);
}

function draw() {
  if (!known.session) {
    PLACES.forEach((id) => show(byId(id)));
    document.title = 'Plinth';
    return;
  }
  // A hidden tab asks nothing, and so says nothing.
  const name = known.overview?.cluster?.name ?? known.session.machine;
  document.title = [!document.hidden && headline(), name, 'Plinth'].filter(Boolean).join(' · ');
  if (document.hidden) return;
  byId('state').classList.toggle('stale', isStale());
  byId('verdict').className = levelOf(verdictLevel());
  show(byId('spoken'), headline());
  show(byId('bar'), bar());
  show(byId('stale'), stale());
  show(byId('verdict'), verdict());
  show(byId('contents'), present([...SECTIONS, timeline]).map(link));
  show(byId('sections'), present(SECTIONS).map(card));
  show(byId('side'), present(SIDE).map(card));
}

watch(draw);
// Ages count on while no answer comes.
setInterval(() => known.session && isStale() && changed(), 1000);
// What gets the focus is not to be hidden behind the bar, however high that is.
new ResizeObserver(() => {
  document.documentElement.style.scrollPaddingTop = `${byId('top').offsetHeight + 12}px`;
}).observe(byId('top'));
begin();
