//! Tests of encryption. `network` and `router` simulate nodes with the real keyring and tables; the other modules contain the tests.

mod keys;
mod nat;
mod network;
mod packets;
mod relays;
mod router;
