// Shell commands to copy. A lying node could suggest any command, and an attacker chooses subjects, so the console offers
// only known commands with harmless arguments.

import { parseHash } from './format.js';
import { command, note } from './parts.js';

/** @import { Rule } from 'answers' */

/** The commands of `node/api/src/health`. Its tests compare them with this list. */
const TEMPLATES = [
  'cybermesh agent list',
  'cybermesh audit list',
  'cybermesh cluster certify --help',
  'cybermesh gateway list --quotas',
  'cybermesh gateway list',
  'cybermesh key extend --help',
  'cybermesh node config --home {home}',
  'cybermesh node doctor --report cybermesh-debug.json --home {home}',
  'cybermesh rule list --pending',
  'cybermesh status --peers',
  'cybermesh status --validators',
  'cybermesh status',
  'df -h {home} {home}/data',
  'free -h',
  'ls -ld {home}/data/audit',
  'ulimit -Hn',
];
/** Each argument is one word for a shell, and cannot begin an option. */
const HOME = String.raw`(?:/[\p{L}\p{N}/._-]*|'/[\p{L}\p{N}/._ @+,:=~-]*')`;
const KNOWN = new RegExp(
  `^(?:${TEMPLATES.join('|').replaceAll('.', '[.]').replaceAll('{home}', HOME)})$`,
  'u',
);

/** Returns a node's command with its Copy button, or a note if the command is unknown. @param {string} text */
export function suggestedCommand(text) {
  return typeof text === 'string' && KNOWN.test(text)
    ? command(text)
    : note('The node suggests an unknown command, which the console does not show.');
}

/** Between single quotes, every common shell takes these characters literally. */
const QUOTABLE = /^(?:[ -&(-[\]-~\p{L}\p{N}]|\\(?=\w))+$/u;

/** Quotes each word that needs it, or refuses the command. @param {string[]} words */
function shellCommand(...words) {
  if (!words.every((word) => QUOTABLE.test(word)))
    return note(
      'The console offers no command, because the subject has characters that are unsafe in a shell.',
    );
  return command(
    ['cybermesh', ...words].map((word) => (/^[\w./:-][\w./:=-]*$/.test(word) ? word : `'${word}'`)).join(' '),
  );
}

/** Returns the last arguments of `cybermesh rule`. No value can become an option. @param {Pick<Rule, 'kind' | 'value' | 'scope'>} rule */
function target({ kind, value, scope }) {
  const isAddress = (kind === 'ip' || kind === 'cidr') && /^[\da-f:]/.test(value);
  return [`--scope=${scope}`, ...(isAddress ? [] : [`--kind=${kind}`, '--']), value];
}

/** @param {Pick<Rule, 'kind' | 'value' | 'scope' | 'action'>} rule */
export function liftCommand(rule) {
  return shellCommand(
    'rule',
    'lift',
    `--action=${rule.action}`,
    '--reason',
    'no longer needed',
    ...target(rule),
  );
}

/** Refutes the events behind a rule that a clause caused, and lifts it. @param {Pick<Rule, 'kind' | 'value' | 'scope'>} rule */
export function takeBackCommand(rule) {
  return shellCommand('rule', 'lift', '--false-positive', ...target(rule));
}

/**
 * The page shows the node's word, so the command names the action, which the program checks against the proven pending rule.
 * @param {Pick<Rule, 'kind' | 'value' | 'scope' | 'action'>} rule @param {string | null} held
 * @param {string} [id] With its id, a changed pending rule is not approved.
 */
export function approveCommand(rule, held, id) {
  const action = held?.startsWith('lift') ? 'lift' : rule.action;
  return shellCommand(
    'rule',
    'approve',
    `--action=${action}`,
    ...(id ? [`--id=${id}`] : []),
    ...target(rule),
  );
}

/** @param {string} policy */
export function showPolicyCommand(policy) {
  return shellCommand('policy', 'show', ...(policy.startsWith('-') ? ['--'] : []), policy);
}

/** @param {string} id */
export function falsePositiveCommand(id) {
  return shellCommand('event', 'judge', parseHash(id) ?? '', 'false-positive');
}
