//! Tests of encryption. `network` simulates nodes with the real keyring and tables; `packets` and `keys` contain the tests.

mod keys;
mod network;
mod packets;
