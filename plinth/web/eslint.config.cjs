// The rules for the web UI's scripts. Run ./lint, which installs the tools.

const js = require('@eslint/js');

const MARKUP_PARSERS = ['innerHTML', 'outerHTML', 'insertAdjacentHTML', 'setHTMLUnsafe', 'createContextualFragment', 'parseFromString', 'srcdoc'];

module.exports = [
  js.configs.recommended,
  {
    rules: {
      // The type checker knows the browser's globals, and reports undefined names.
      'no-undef': 'off',
      eqeqeq: 'error',
      'no-eval': 'error',
      'no-new-func': 'error',
      'no-shadow': 'error',
      'no-var': 'error',
      'one-var': ['error', 'never'],
      'prefer-const': 'error',
      'no-restricted-properties': ['error', ...MARKUP_PARSERS.map((property) => ({ property, message: 'The web UI parses no markup. Use h().' }))],
    },
  },
];
