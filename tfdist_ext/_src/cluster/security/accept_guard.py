"""A replacement for libc's `accept4` that, on guarded ports, returns only connections of this user on this host.

For each connection it asks the kernel who owns the client's socket (see `man 7 sock_diag`). Unless the answer is this
user, it closes the connection unread and accepts the next one. Clients need no secret, and data takes no detour.

It is machine code because gRPC accepts in its own threads, which must not wait for the interpreter's lock.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import pathlib
import platform
import selectors
import socket

# x86-64 code beside its source for the GNU assembler; a test compares the two. The stack holds the request and then
# the reply at 0, the local address at 96, the peer's address at 128, and their length at 160.
LISTING = """
                  | accept4:
57                |   push rdi
56                |   push rsi
52                |   push rdx
51                |   push rcx
53                |   push rbx
4881ecc0000000    |   sub rsp, 192
ff15ee0f0000      |   call [rip + real_accept4]
89c3              |   mov ebx, eax                      # The connection, or -1.
85c0              |   test eax, eax
0f88ff000000      |   js result
4889e7            |   mov rdi, rsp
b9c0000000        |   mov ecx, 192
31c0              |   xor eax, eax
f3aa              |   rep stosb
c68424a000000020  |   mov byte ptr [rsp+160], 32
89df              |   mov edi, ebx
488d742460        |   lea rsi, [rsp+96]
488d9424a0000000  |   lea rdx, [rsp+160]
b833000000        |   mov eax, 51
0f05              |   syscall                           # getsockname
85c0              |   test eax, eax
0f88dc000000      |   js refuse
0fb7442462        |   movzx eax, word ptr [rsp+98]
668944241a        |   mov [rsp+26], ax                  # idiag_dport
86e0              |   xchg al, ah
488d0daf0f0000    |   lea rcx, [rip + guarded]
803c0100          |   cmp byte ptr [rcx+rax], 0
0f84b0000000      |   je result
488db42480000000  |   lea rsi, [rsp+128]
b834000000        |   mov eax, 52
0f05              |   syscall                           # getpeername
85c0              |   test eax, eax
0f88a8000000      |   js refuse
c6042448          |   mov byte ptr [rsp], 72            # nlmsg_len
c744240414000100  |   mov dword ptr [rsp+4], 0x10014    # SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST
8a06              |   mov al, [rsi]
88442410          |   mov [rsp+16], al                  # sdiag_family
c644241106        |   mov byte ptr [rsp+17], 6          # IPPROTO_TCP
3c02              |   cmp al, 2                         # AF_INET has its address at byte 4, AF_INET6 at byte 8.
668b4602          |   mov ax, [rsi+2]
6689442418        |   mov [rsp+24], ax                  # idiag_sport
7404              |   je addresses
4883c604          |   add rsi, 4
                  | addresses:
0f104604          |   movups xmm0, [rsi+4]
0f1144241c        |   movups [rsp+28], xmm0             # idiag_src
0f1046e4          |   movups xmm0, [rsi-28]
0f1144242c        |   movups [rsp+44], xmm0             # idiag_dst
48834c2440ff      |   or qword ptr [rsp+64], -1         # INET_DIAG_NOCOOKIE
bf10000000        |   mov edi, 16                       # AF_NETLINK
be02080800        |   mov esi, 0x80802                  # SOCK_DGRAM | SOCK_NONBLOCK | SOCK_CLOEXEC
ba04000000        |   mov edx, 4                        # NETLINK_SOCK_DIAG
b829000000        |   mov eax, 41
0f05              |   syscall                           # socket
89c7              |   mov edi, eax
4889e6            |   mov rsi, rsp
ba48000000        |   mov edx, 72
b801000000        |   mov eax, 1
0f05              |   syscall                           # write
ba58000000        |   mov edx, 88
31c0              |   xor eax, eax
0f05              |   syscall                           # read
89c2              |   mov edx, eax
b803000000        |   mov eax, 3
0f05              |   syscall                           # close
83fa58            |   cmp edx, 88                       # Any failure above ends here.
752a              |   jne refuse
66837c240414      |   cmp word ptr [rsp+4], 20          # nlmsg_type is not NLMSG_ERROR.
7522              |   jne refuse
807c241101        |   cmp byte ptr [rsp+17], 1          # TCP_ESTABLISHED: a listener or a closed socket is no client.
751b              |   jne refuse
8b442450          |   mov eax, [rsp+80]                 # idiag_uid
3b05ef0e0000      |   cmp eax, [rip + user]
750f              |   jne refuse
                  | result:
89d8              |   mov eax, ebx
4881c4c0000000    |   add rsp, 192
5b                |   pop rbx
4883c420          |   add rsp, 32
c3                |   ret
                  | refuse:
89df              |   mov edi, ebx
b803000000        |   mov eax, 3
0f05              |   syscall                           # close
4881c4c0000000    |   add rsp, 192
5b                |   pop rbx
59                |   pop rcx
5a                |   pop rdx
5e                |   pop rsi
5f                |   pop rdi
e9bcfeffff        |   jmp accept4
                  | real_accept4 = accept4 + 4096
                  | user = accept4 + 4104
                  | guarded = accept4 + 4112
"""
# Offsets of the data, as at the end of the listing. `guarded` has one byte per port.
_REAL_ACCEPT4, _USER, _GUARDED = 4096, 4104, 4112
_NUM_PORTS = 65536
_TRIAL_SECONDS = 10.0


def machine_code() -> bytes:
    """Returns the left column of `LISTING`."""
    return bytes.fromhex("".join(line.partition("|")[0] for line in LISTING.splitlines()))


class AcceptGuard:
    """The function in memory, where it stays until the process ends.

    Attributes:
        address: That of the function.

    Raises:
        OSError: It does not work on this system.
    """

    def __init__(self) -> None:
        if platform.machine() != "x86_64":
            raise OSError(f"the check is not implemented for {platform.machine()}")
        if _stands_for_unknown_users(os.geteuid()):
            raise OSError(f"this user namespace reports all users outside it as user {os.geteuid()}")
        libc = ctypes.CDLL(None, use_errno=True)
        # Python would unmap an `mmap` object during its shutdown, while gRPC still accepts.
        libc.mmap.restype = ctypes.c_ssize_t
        access, flags = mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
        self.address: int = libc.mmap(None, _GUARDED + _NUM_PORTS, access, flags, -1, ctypes.c_long(0))
        if self.address == -1:
            raise MemoryError
        ctypes.memmove(self.address, machine_code(), len(machine_code()))
        real = ctypes.cast(libc.accept4, ctypes.c_void_p).value
        ctypes.c_void_p.from_address(self.address + _REAL_ACCEPT4).value = real
        if libc.mprotect(ctypes.c_void_p(self.address), _REAL_ACCEPT4, mmap.PROT_READ | mmap.PROT_EXEC):
            raise OSError(f"memory cannot be made executable: {os.strerror(ctypes.get_errno())}")
        self._try_out()

    def guard(self, port: int, is_guarded: bool = True) -> None:
        """Reserves a port for the current user."""
        ctypes.c_uint32.from_address(self.address + _USER).value = os.geteuid()
        ctypes.c_bool.from_address(self.address + _GUARDED + port).value = is_guarded

    def accept(self, listener: socket.socket) -> socket.socket | None:
        """Calls the function on a non-blocking listener. Returns None if no waiting connection is admitted."""
        integer, pointer = ctypes.c_int, ctypes.c_void_p
        function = ctypes.CFUNCTYPE(integer, integer, pointer, pointer, integer)(self.address)
        descriptor = function(listener.fileno(), None, None, socket.SOCK_CLOEXEC)
        return None if descriptor < 0 else socket.socket(fileno=descriptor)

    def _try_out(self) -> None:
        """A kernel without `sock_diag`, as in some sandboxes, would make the function refuse everybody."""
        with (
            socket.create_server(("127.0.0.1", 0)) as listener,
            socket.create_connection(listener.getsockname(), _TRIAL_SECONDS) as client,
            selectors.PollSelector() as selector,
        ):
            listener.setblocking(False)
            selector.register(listener, selectors.EVENT_READ)
            selector.select(_TRIAL_SECONDS)
            self.guard(port := client.getpeername()[1])
            accepted = self.accept(listener)
            self.guard(port, False)
        if accepted is None:
            raise OSError("the kernel does not report who owns a socket")
        accepted.close()


def _stands_for_unknown_users(user: int) -> bool:
    with contextlib.suppress(FileNotFoundError):  # The kernel has no user namespaces.
        maps_everybody = pathlib.Path("/proc/self/uid_map").read_text().split()[2:] == [str(2**32 - 1)]
        return not maps_everybody and user == int(pathlib.Path("/proc/sys/kernel/overflowuid").read_text())
    return False
