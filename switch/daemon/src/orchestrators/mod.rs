//! Integrations with container engines, called orchestrators in the code. They run containers themselves and use this daemon for
//! the interfaces. Each has its own module, which turns its calls into changes.

pub mod docker;
