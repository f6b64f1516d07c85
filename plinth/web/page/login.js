// The login form, and the start and end of a session.

import * as api from './api.js';
import { closeDialog, openDialog } from './dialog.js';
import { byId } from './dom.js';
import { sentence } from './format.js';
import { refresh } from './poll.js';
import { changed, forget, store } from './store.js';
import { note } from './widgets.js';

let submitting = false;

function startSession(session) {
  forget();
  store.session = session;
  byId('door').hidden = true;
  byId('page').hidden = false;
  byId('password').value = '';
  changed();
  byId('verdict').focus({ preventScroll: true });
  refresh();
}

function showLogin(reason) {
  closeDialog();
  forget();
  changed();
  byId('page').hidden = true;
  byId('door').hidden = false;
  byId('refusal').textContent = reason;
  byId(byId('user').value ? 'password' : 'user').focus();
}

const describe = (failure) => (failure.status ? sentence(failure.message) : `This host is not responding: ${failure.message}.`);

async function submit(event) {
  event.preventDefault();
  if (submitting) return;
  submitting = true;
  byId('refusal').textContent = '';
  await api.logIn(byId('user').value.trim(), byId('password').value).then(startSession, (failure) => {
    byId('password').value = '';
    showLogin(describe(failure));
  });
  submitting = false;
}

export function logOut() {
  api.logOut().then(() => showLogin(''), (failure) => {
    if (failure.status === 401) showLogin('');
    else openDialog(() => ({ title: 'You are still logged in', body: note('bad', describe(failure)) }));
  });
}

/** Resumes the browser's session, or shows the login form. */
export function begin() {
  byId('login').addEventListener('submit', submit);
  api.sessionEvents.addEventListener('expired', () => {
    if (store.session) showLogin('Your session has ended because it expired or the daemon restarted.');
  });
  api.session().then(startSession, (failure) => showLogin(failure.status === 401 ? '' : describe(failure)));
}
