# With docker-compose.yml, for the partition experiment (python -m lastgood_server.chaos.transfer_cuts.compose): a journal that is soon gone,
# and installs that take long enough to be cut.
x-node: &node
  environment:
    LASTGOOD_JOURNAL_BYTES_MAX: "25165824"
    LASTGOOD_CHECKPOINT_BYTES: "8388608"
    LASTGOOD_TRANSFER_BYTES_PER_S_MAX: "6291456"

services:
  n1: *node
  n2: *node
  n3: *node
