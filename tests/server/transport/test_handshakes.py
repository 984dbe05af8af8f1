"""A surge of TLS handshakes does not check the certificate files for each one."""

from unittest.mock import Mock

from raftalloc.server.transport import grpc_server


def test_surge_reloads_certificates_a_bounded_number_of_times(monkeypatch):
    clock, files, grpc = Mock(), Mock(), Mock()
    monkeypatch.setattr(grpc_server, "SystemClock", lambda: clock)
    monkeypatch.setattr(grpc_server, "grpc", grpc)
    grpc_server.build_server_credentials(files)
    _, before_handshake = grpc.dynamic_ssl_server_credentials.call_args.args
    for second in (1, 2):
        clock.monotonic.return_value = second
        for _ in range(100):
            before_handshake()
        assert files.reload.call_count == second * grpc_server.RELOADS_PER_SECOND_MAX
