// Keeps the wizard's state in this tab, so that a reload does not lose it. Without access to the storage, a reload starts again.

/** @typedef {{answers: Record<string, [string, string][]>, position: number, job: Api.Job | null}} SavedWizard */

const KEY = 'plinth-wizard';

/** @param {SavedWizard | null} state */
export function saveWizard(state) {
  try {
    if (state) sessionStorage.setItem(KEY, JSON.stringify({ ...state, page: location.hash }));
    else sessionStorage.removeItem(KEY);
  } catch {
    // The wizard works without it.
  }
}

/** @returns {SavedWizard | null} */
export function savedWizard() {
  try {
    const saved = JSON.parse(sessionStorage.getItem(KEY) ?? 'null');
    return saved?.page === location.hash ? saved : null;
  } catch {
    return null;
  }
}

// Leaving the page ends the wizard.
window.addEventListener('hashchange', () => saveWizard(null));
