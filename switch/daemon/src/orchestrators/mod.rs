//! Integrations with container engines, called orchestrators in the code. An engine runs its containers itself, and uses this
//! daemon only for their network interfaces. Each engine has a module that translates the engine's calls into state changes.

pub mod docker;
