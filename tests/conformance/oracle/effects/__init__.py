"""A simple, slow reference implementation of `docs/spec/effects.md`, written from that page alone.

`State` applies events, and `compare` finds differences from an executor trace. Section numbers refer to that page.
`rights` implements the roles and principals of `docs/spec/governance.md`, and `tree` and `exact` the root and rows of
`docs/spec/state.md`. The parts about paths, the kill switch, agents, entries and published scores were written with the
executor's code in view, so they can share its misreadings. `conditions` evaluates the text of policies with Google's CEL runtime.
"""
