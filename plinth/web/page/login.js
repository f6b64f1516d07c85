// Who looks: the form, and the beginning and end of a session.

import * as api from './api.js';
import { closeDialog, openDialog } from './dialog.js';
import { byId } from './dom.js';
import { sentence } from './format.js';
import { refresh } from './poll.js';
import { changed, forget, known } from './store.js';
import { note } from './widgets.js';

let asking = false;

function enter(session) {
  forget();
  known.session = session;
  byId('door').hidden = true;
  byId('page').hidden = false;
  byId('password').value = '';
  changed();
  byId('verdict').focus({ preventScroll: true });
  refresh();
}

function leave(why) {
  closeDialog();
  forget();
  changed();
  byId('page').hidden = true;
  byId('door').hidden = false;
  byId('refusal').textContent = why;
  byId(byId('user').value ? 'password' : 'user').focus();
}

const inWords = (failure) => (failure.status ? sentence(failure.message) : `This machine does not answer: ${failure.message}.`);

async function submit(event) {
  event.preventDefault();
  if (asking) return;
  asking = true;
  byId('refusal').textContent = '';
  await api.logIn(byId('user').value.trim(), byId('password').value).then(enter, (failure) => {
    byId('password').value = '';
    leave(inWords(failure));
  });
  asking = false;
}

export function logOut() {
  api.logOut().then(() => leave(''), (failure) => {
    if (failure.status === 401) leave('');
    else openDialog(() => ({ title: 'You are still logged in', body: note('bad', inWords(failure)) }));
  });
}

/** Goes on with the session that the browser has, or asks for one. */
export function begin() {
  byId('login').addEventListener('submit', submit);
  api.sessionEvents.addEventListener('expired', () => {
    if (known.session) leave('Your session is over: it was too old, or the daemon has started anew.');
  });
  api.session().then(enter, (failure) => leave(failure.status === 401 ? '' : inWords(failure)));
}
