// Requests to the daemon that serves the page; src/api.rs says what they are.

const PREFIX = 'api/v1/';
/** For what the daemon has at hand, and for what it has to work out or ask another machine for. */
const LOOK_MS = 6000;
const ASK_MS = 45000;

let csrf = '';

/** A refusal, or with the status 0 no answer at all. */
export class Failure extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/** Has the event `expired` when the daemon does not know the session any more. */
export const sessionEvents = new EventTarget();

async function request(method, path, body) {
  const limit = method === 'GET' ? LOOK_MS : ASK_MS;
  const sentWith = csrf;
  const headers = { ...(csrf && { 'X-Plinth-Csrf': csrf }), ...(body && { 'Content-Type': 'application/json' }) };
  let response, text;
  try {
    const signal = AbortSignal.timeout(limit);
    response = await fetch(PREFIX + path, { method, headers, body: body && JSON.stringify(body), cache: 'no-store', signal });
    text = await response.text();
  } catch (error) {
    throw new Failure(0, error.name === 'TypeError' ? 'the connection has failed' : `no answer within ${limit / 1000} s`);
  }
  if (response.status === 401 && path !== 'session' && sentWith === csrf) sessionEvents.dispatchEvent(new Event('expired'));
  const answer = parsed(text);
  if (response.ok && answer) return answer;
  throw new Failure(response.status, answer?.message ?? `an answer that is not Plinth's (HTTP ${response.status})`);
}

function parsed(text) {
  try {
    return JSON.parse(text);
  } catch {
    return null;
  }
}

function opened(session) {
  csrf = session.csrf;
  return session;
}

export const session = () => request('GET', 'session').then(opened);
export const logIn = (user, password) => request('POST', 'session', { user, password }).then(opened);
export const logOut = () => request('DELETE', 'session');
export const overview = () => request('GET', 'overview');
export const history = () => request('GET', 'history');
export const events = () => request('GET', 'events');
export const explain = (topic) => request('POST', 'explain', topic);
export const plan = (action) => request('POST', 'plan', action);
export const confirm = (token) => request('POST', 'confirm', { token });
