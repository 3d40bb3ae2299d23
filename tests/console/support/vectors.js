// The receipts of proto/vectors/receipt.json.

import { readFileSync } from 'node:fs';

/** Returns the cases of the receipt suite. A byte field may be a repetition, or a splice of an earlier case. */
export function receiptCases() {
  const { cases } = JSON.parse(
    readFileSync(new URL('../../../proto/vectors/receipt.json', import.meta.url), 'utf8'),
  );
  for (const one of cases) {
    for (const [field, value] of Object.entries(one)) {
      if (value?.times !== undefined) one[field] = value.head + value.repeat.repeat(value.times) + value.tail;
      if (value?.base === undefined) continue;
      const base = cases.find((earlier) => earlier.name === value.base)[field];
      one[field] = base.slice(0, 2 * value.at) + value.insert + base.slice(2 * (value.at + value.remove));
    }
  }
  return cases;
}

/** Returns the genesis hash and the bytes of one case. */
export function receiptCase(name) {
  const { chain, bytes } = receiptCases().find((one) => one.name === name);
  return { chain, bytes: Buffer.from(bytes, 'hex') };
}
