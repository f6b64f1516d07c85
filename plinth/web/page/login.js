// The login form, and the start and end of a session.

import { Failure, logIn, request, resumeSession, sessionEvents } from './api.js';
import { sentence } from './format.js';
import { pollStatus } from './poll.js';
import { changed, forget, store } from './store.js';
import { closeDialog, openDialog } from './ui/dialog.js';
import { byId } from './ui/dom.js';
import { note } from './ui/widgets.js';

const userInput = /** @type {HTMLInputElement} */ (byId('user'));
const passwordInput = /** @type {HTMLInputElement} */ (byId('password'));
let isSubmitting = false;

/** @param {Api.Session} session */
function startSession(session) {
  forget();
  store.session = session;
  byId('login-page').hidden = true;
  byId('page').hidden = false;
  passwordInput.value = '';

  changed();
  byId('main').focus({ preventScroll: true });
  pollStatus();
}

/** @param {string} reason */
export function showLogin(reason) {
  closeDialog();
  forget();
  changed();

  byId('page').hidden = true;
  byId('login-page').hidden = false;
  byId('refusal').textContent = reason;
  (userInput.value ? passwordInput : userInput).focus();
}

/** @param {Failure} failure */
const describe = (failure) => (failure.status ? sentence(failure.message) : `This node is not responding: ${failure.message}.`);

/** @param {Event} event */
async function submit(event) {
  event.preventDefault();
  if (isSubmitting) return;

  isSubmitting = true;
  byId('refusal').textContent = '';
  await logIn(userInput.value.trim(), passwordInput.value).then(startSession, (failure) => {
    passwordInput.value = '';
    showLogin(describe(failure));
  });
  isSubmitting = false;
}

export async function logOut() {
  try {
    await request('DELETE', 'session');
    showLogin('');
  } catch (error) {
    const failure = Failure.of(error);
    if (failure.status === 401) showLogin('');
    else openDialog(() => ({ title: 'You are still logged in', body: note('bad', describe(failure)) }));
  }
}

/** Resumes the browser's session, or shows the login form. */
export function begin() {
  byId('login').addEventListener('submit', submit);
  sessionEvents.addEventListener('expired', () => {
    if (store.session) showLogin('Your session has ended. Log in again.');
  });

  resumeSession().then(startSession, (failure) => showLogin(failure.status === 401 ? '' : describe(failure)));
}
