// The login form, and the start and end of a session.

import { Failure, logIn, request, resumeSession, sessionEvents } from './api.js';
import { sentence } from './format.js';
import { pollStatus } from './poll.js';
import { changed, forget, store } from './store.js';
import { closeDialog, openDialog } from './ui/dialog.js';
import { byId } from './ui/dom.js';
import { note } from './ui/widgets.js';

const RETRY_INTERVAL_MS = 3000;

const userInput = /** @type {HTMLInputElement} */ (byId('user'));
const passwordInput = /** @type {HTMLInputElement} */ (byId('password'));
/** All tabs share the session's cookie, so a tab that replaces it tells the others. */
const tabs = new BroadcastChannel('session');
let isSubmitting = false;
let retryTimer = 0;

export const announceSession = () => tabs.postMessage(null);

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
  clearTimeout(retryTimer);
  byId('refusal').textContent = '';
  await logIn(userInput.value.trim(), passwordInput.value)
    .then(startSession)
    .then(announceSession, (failure) => {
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

/** Continues with the session of another tab. @param {Api.Session} session */
function adoptSession(session) {
  if (store.session?.user === session.user) {
    Object.assign(store.session, session);
  } else {
    closeDialog();
    startSession(session);
  }
}

/** A node that refuses all logins may catch up at any time. The form then drops its notice, or the session continues. */
function waitForNode() {
  clearTimeout(retryTimer);
  retryTimer = setTimeout(async () => {
    try {
      const session = await resumeSession();
      if (!store.session) startSession(session);
    } catch (error) {
      if (store.session) return;

      const failure = Failure.of(error);
      byId('refusal').textContent = failure.status === 401 ? '' : describe(failure);
      if (failure.status !== 401) waitForNode();
    }
  }, RETRY_INTERVAL_MS);
}

/** @param {Failure} failure */
function askForLogin(failure) {
  showLogin(failure.status === 401 ? '' : describe(failure));
  if (failure.status !== 401) waitForNode();
}

/** Resumes the browser's session, or shows the login form. */
export function begin() {
  byId('login').addEventListener('submit', submit);
  sessionEvents.addEventListener('expired', () => {
    if (store.session) showLogin('Your session has ended. Log in again.');
  });

  tabs.addEventListener('message', () => resumeSession().then(adoptSession, askForLogin));

  resumeSession().then(startSession, askForLogin);
}
