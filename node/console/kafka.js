// The page of Kafka: bridge, lag and dead letters. The node reports all of it without proof.

import { suggestedCommand } from './commands.js';
import { h, isolated } from './dom.js';
import { clock, number, plural } from './format.js';
import { card, lead, nowrap, table, toned } from './parts.js';

/** @import { Kafka, Partition } from './types.js' */
/** @import { View } from './view.js' */

const NO_RETRY = 'These dead letters contain no readable event, so they cannot be retried.';

/** @param {Partition[]} partitions @param {string} position The title of the offset's column. */
function partitionsTable(partitions, position) {
  if (partitions.length === 0) return h('p', { class: 'muted' }, 'The node reports no partition.');
  return table(['Topic', 'Partition', position, 'Lag'], partitions.map(({ topic, partition, offset, lag }) =>
    [isolated(topic), number(partition), number(offset), lag ? h('strong', {}, number(lag)) : number(lag)]));
}

/** @param {Kafka} kafka */
function bridgeSentence({ enabled, bridge, leads }) {
  if (!enabled) return 'Events arrive over the API, and streams carry the records.';
  if (bridge === 'down') return 'The node goes on deciding, but its figures about Kafka are out of date.';
  return leads ? 'The bridge of this node writes the records.' : 'The bridge of this node is ready to write missing records.';
}

/** @param {Kafka} kafka */
function lagSentence({ enabled, outbound }) {
  if (!enabled) return 'This node does not use Kafka.';
  const lag = outbound.reduce((sum, one) => sum + (one.lag ?? 0), 0);
  const complete = outbound.length > 0 && outbound.every((one) => one.lag !== null);
  if (lag > 0) return `${complete ? '' : 'At least '}${plural(lag, 'decided record is', 'decided records are')} waiting for Kafka.`;
  return complete ? 'All decided records are on Kafka.' : 'The lag of Kafka is unknown.';
}

/** @param {Kafka} kafka */
function deadLetterSentence({ enabled, dead_letters, dead_letters_complete }) {
  const count = dead_letters.reduce((sum, one) => sum + one.count, 0);
  if (count > 0) return `Kafka has ${dead_letters_complete ? '' : 'at least '}${plural(count, 'dead letter')}.`;
  return enabled && !dead_letters_complete ? 'The number of dead letters is unknown.' : 'The node reports no dead letter.';
}

/** @param {View} view */
export function kafkaPage(view) {
  return view.run(async () => {
    /** @type {Kafka} */
    const kafka = await view.api.json('/v1/kafka', {}, view.signal);
    const atLeast = !kafka.dead_letters_complete && 'at least ';
    const deadLetters = kafka.dead_letters.map(({ code, meaning, count, command: retry }) =>
      [nowrap(h('code', {}, code)), nowrap(atLeast, number(count)), isolated(meaning), retry ? suggestedCommand(retry) : NO_RETRY]);
    view.show(
      lead(kafka.bridge === 'down' ? toned('failed', 'The bridge of this node is down.') : [lagSentence(kafka), kafka.enabled && ` ${deadLetterSentence(kafka)}`],
        h('p', {}, bridgeSentence(kafka), ` The node reported this at ${clock(Date.now())}.`)),
      card('Dead letters', deadLetters.length > 0
        ? table(['Code', 'Count', 'Meaning', 'Next step'], deadLetters)
        : h('p', { class: 'muted' }, deadLetterSentence(kafka))),
      kafka.enabled && h('div', { class: 'columns' },
        card('Inbound: events from producers', partitionsTable(kafka.inbound, 'Offset')),
        card('Outbound: decided records', partitionsTable(kafka.outbound, 'Written'))));
  });
}
