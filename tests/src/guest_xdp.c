/* Attaches a native XDP program that passes every frame to the interface argv[1]. A child process keeps it attached. */
#include <linux/bpf.h>
#include <linux/if_link.h>
#include <net/if.h>
#include <stdio.h>
#include <sys/syscall.h>
#include <unistd.h>

int main(int argc, char **argv)
{
	static const struct bpf_insn code[] = {
		{ .code = BPF_ALU64 | BPF_MOV | BPF_K, .imm = XDP_PASS },
		{ .code = BPF_JMP | BPF_EXIT },
	};
	static union bpf_attr load, attach;

	if (argc != 2)
		return 2;
	load.prog_type = BPF_PROG_TYPE_XDP;
	load.expected_attach_type = BPF_XDP;
	load.insns = (unsigned long)code;
	load.insn_cnt = 2;
	load.license = (unsigned long)"Dual MIT/GPL";
	attach.link_create.prog_fd = syscall(SYS_bpf, BPF_PROG_LOAD, &load, sizeof(load));
	attach.link_create.target_ifindex = if_nametoindex(argv[1]);
	attach.link_create.attach_type = BPF_XDP;
	attach.link_create.flags = XDP_FLAGS_DRV_MODE;
	if (syscall(SYS_bpf, BPF_LINK_CREATE, &attach, sizeof(attach)) < 0) {
		perror("cannot attach the program");
		return 1;
	}
	if (fork() == 0)
		pause();
	return 0;
}
