// A node suggests shell commands, and a lying node could suggest any. The console offers only the known ones.

import { command, note } from './parts.js';

/** The commands of `node/server/src/health`. Its tests compare them with this list. */
const TEMPLATES = [
  'cybermesh agent list',
  'cybermesh audit list',
  'cybermesh config show --home {home}',
  'cybermesh debug bundle --home {home}',
  'cybermesh dlq retry --all --code {code}',
  'cybermesh dlq retry --all --code {code} --key SERVICE_KEY_FILE',
  'cybermesh dlq stats',
  'cybermesh doctor --home {home}',
  'cybermesh quota show',
  'cybermesh rule list --proposed',
  'cybermesh keys certificate --help',
  'cybermesh peers list',
  'cybermesh status',
  'cybermesh validators list',
  'df -h {home} {home}/data',
  'free -h',
  'ls -ld {home}/data/audit',
  'ulimit -Hn',
];
/** Each argument is one word for a shell, and cannot begin an option. */
const HOME = String.raw`(?:/[\p{L}\p{N}/._-]*|'/[\p{L}\p{N}/._ @+,:=~-]*')`;
const CODE = '[a-z][a-z0-9._]*';
const KNOWN = new RegExp(`^(?:${TEMPLATES.join('|').replaceAll('{home}', HOME).replaceAll('{code}', CODE)})$`, 'u');

/** Returns a node's command with its Copy button, or a note if the command is unknown. @param {string} text */
export function suggestedCommand(text) {
  return typeof text === 'string' && KNOWN.test(text) ? command(text) : note('The node suggests an unknown command, which the console does not show.');
}
