# Overrides docker-compose.yml for the partition experiment (`make compose-partition`). The small journal forces a
# lagging node to use a snapshot transfer, and the rate limit makes that transfer slow enough to interrupt.
x-node: &node
  environment:
    LASTGOOD_JOURNAL_BYTES_MAX: "25165824"
    LASTGOOD_CHECKPOINT_BYTES: "8388608"
    LASTGOOD_TRANSFER_BYTES_PER_S_MAX: "6291456"

services:
  n1: *node
  n2: *node
  n3: *node
