//! Containers with veth interfaces, whose traffic the kernel forwards. These tests need root on the real machine.

mod in_kernel;
