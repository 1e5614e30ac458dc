"""``fl model serve``: runs the model server for one file, without a centre."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer


def serve(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="An ONNX file from fl model export.")],
    name: Annotated[
        str | None, typer.Option(help="The model's name in requests. [dim]default: the file's name[/]")
    ] = None,
    host: Annotated[str, typer.Option(help="The address to listen on.")] = "127.0.0.1",
    port: Annotated[int, typer.Option(help="The port; 0 selects a free one.")] = 8080,
    token_file: Annotated[
        Path | None,
        typer.Option("--client-tokens", help="File with the clients' bearer token, or with one NAME: TOKEN per line."),
    ] = None,
    tls_cert: Annotated[Path | None, typer.Option(help="Certificate chain for HTTPS, in PEM format.")] = None,
    tls_key: Annotated[Path | None, typer.Option(help="Its private key.")] = None,
    allow_unauthenticated: Annotated[
        bool, typer.Option("--allow-unauthenticated", help="Listen on a network address without a token.")
    ] = False,
    threads: Annotated[int, typer.Option(help="Threads per inference.")] = 1,
    max_body_mib: Annotated[float, typer.Option(help="Largest request body.")] = 16,
    max_rows: Annotated[int, typer.Option(help="Maximum number of rows per request.")] = 10_000,
    max_queue: Annotated[int, typer.Option(help="Maximum number of requests that wait or run.")] = 64,
    max_connections: Annotated[int, typer.Option(help="Maximum number of open connections.")] = 256,
    read_timeout_s: Annotated[float, typer.Option(help="Time in which a client must send its request.")] = 30,
    *,
    behind_tls_proxy: Annotated[
        bool, typer.Option("--behind-tls-proxy", help="Listen on a network address without TLS; a proxy provides it.")
    ] = False,
    access_log: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Log each request, without its inputs; - for stdout.")
    ] = None,
) -> None:
    """Serve an exported model with the Open Inference Protocol.

    Needs no centre. Changed tokens and certificates need no restart. Ctrl+C stops the server after the requests in
    progress.
    """
    from fl.serving import server
    from fl.serving.settings import Settings

    settings = Settings(
        file=file,
        name=name,
        host=host,
        port=port,
        token_file=token_file,
        tls_cert=tls_cert,
        tls_key=tls_key,
        behind_tls_proxy=behind_tls_proxy,
        access_log=access_log,
        allow_unauthenticated=allow_unauthenticated,
        threads=threads,
        max_body_mib=max_body_mib,
        max_rows=max_rows,
        max_queue=max_queue,
        max_connections=max_connections,
        read_timeout_s=read_timeout_s,
    )
    server.serve(settings)
