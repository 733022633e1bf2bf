"""`lastgood certs`: creates and renews a certificate authority (CA) and node certificates."""

from pathlib import Path
from typing import Any, Final

import click

from lastgood_server.tools import certs as authority
from lastgood_server.tools.cli.argument_types import Integer
from lastgood_server.tools.cli.client import Failure, json_option
from lastgood_server.tools.cli.output import Output, format_local_time
from lastgood_server.tools.local_secrets import HOSTS
from lastgood_server.tools.localfiles import CA_CERT

DEFAULT_NODE_IDS: Final = ("n1", "n2", "n3")

EXAMPLE: Final = """
\b
Example:
  lastgood certs pki --node n1=10.0.0.1,db1.example --node n2=10.0.0.2,db2.example --node n3=10.0.0.3,db3.example
  lastgood certs pki --node n4=10.0.0.4       one more node, by the same CA
  lastgood certs renew pki                    new keys and certificates with the same names
  lastgood certs renew pki --new-ca           add a second CA to ca.pem; --drop-old-cas once all are renewed
"""


class _MakeByDefaultGroup(click.Group):
    """Treats `certs DIR …` as `certs make DIR …`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if args and args[0] not in self.commands and args[0] not in ("-h", "--help"):
            args = ["make", *args]
        return super().parse_args(ctx, args)


directory_argument = click.argument("directory", metavar="DIR", type=click.Path(file_okay=False, path_type=Path))
days_option = click.option(
    "--days",
    type=Integer(1, authority.VALIDITY_DAYS_MAX),
    default=authority.VALIDITY_DAYS_DEFAULT,
    show_default=True,
    help=f"Validity period in days. macOS and iOS require fewer than {authority.APPLE_DAYS}.",
)


@click.group(cls=_MakeByDefaultGroup, epilog=EXAMPLE)
def certs() -> None:
    """Create and renew node TLS certificates: `lastgood certs DIR`, `lastgood certs renew DIR`."""


@certs.command(epilog=EXAMPLE)
@directory_argument
@click.option(
    "--node",
    "nodes",
    multiple=True,
    metavar="ID=HOST,…",
    help="A node with the host names and addresses that clients use. Repeatable.  [default: n1, n2, n3 on localhost]",
)
@days_option
@json_option
def make(directory: Path, nodes: tuple[str, ...], days: int, as_json: bool) -> None:
    """Create a certificate for each node in DIR, and a CA if there is none. Existing files are not overwritten."""
    hosts_by_node: dict[str, tuple[str, ...]] = {}
    for node_spec in nodes or DEFAULT_NODE_IDS:
        node_id, _, hosts = node_spec.partition("=")
        if node_id in hosts_by_node:
            raise click.UsageError(f"--node {node_id} is given twice")
        hosts_by_node[node_id] = tuple(host.strip() for host in hosts.split(",") if host.strip()) or HOSTS
    try:
        certificates = authority.create_certificates(directory, hosts_by_node, days=days, now=authority.utc_now())
    except (authority.CertsError, OSError) as error:
        raise Failure(str(error), code="conflict") from None
    _print_certificates(directory, certificates, as_json, days=days, with_setup_hints=True)


@certs.command(epilog=EXAMPLE)
@directory_argument
@click.option(
    "--node", "node_ids", multiple=True, metavar="ID", help="Renew only this node. Repeatable.  [default: all]"
)
@days_option
@click.option("--new-ca", is_flag=True, help="Add a CA to ca.pem for future renewals; renew nothing.")
@click.option("--drop-old-cas", is_flag=True, help="Keep only the newest CA in ca.pem; renew nothing.")
@json_option
def renew(
    directory: Path, node_ids: tuple[str, ...], days: int, new_ca: bool, drop_old_cas: bool, as_json: bool
) -> None:
    """Renew certificates, keeping their names. Running nodes reload them when the files change.

    To replace the CA: run it with --new-ca and copy ca.pem to all nodes; run it without options and copy certificates
    and keys; run it with --drop-old-cas and copy ca.pem again.
    """
    if new_ca and drop_old_cas:
        raise click.UsageError("--new-ca and --drop-old-cas are two steps; renew the node certificates between them")
    out = Output(as_json=as_json)
    try:
        if new_ca:
            ca_count = authority.add_ca(directory, now=authority.utc_now())
            out.document({"authorities": ca_count}, lambda: click.echo(f"{directory / CA_CERT} holds {ca_count} now"))
        elif drop_old_cas:
            dropped_count = authority.drop_old_cas(directory)
            out.document({"dropped": dropped_count}, lambda: click.echo(f"dropped {dropped_count}"))
        else:
            certificates = authority.renew(directory, node_ids, days=days, now=authority.utc_now())
            _print_certificates(directory, certificates, as_json, days=days, with_setup_hints=False)
    except (authority.CertsError, OSError) as error:
        raise Failure(str(error), code="conflict") from None


def _print_certificates(
    directory: Path,
    certificates: list[authority.IssuedCertificate],
    as_json: bool,
    *,
    days: int,
    with_setup_hints: bool,
) -> None:
    if days >= authority.APPLE_DAYS:
        warning = f"macOS and iOS reject certificates that are valid for {authority.APPLE_DAYS} days or more"
        click.echo(f"warning: {warning}", err=True)
    ca_path = (directory / CA_CERT).absolute()
    rows: list[dict[str, Any]] = [
        {
            "id": certificate.id,
            "cert": str(certificate.cert.absolute()),
            "key": str(certificate.key.absolute()),
            "names": list(certificate.names),
            "expires": certificate.expires.strftime("%Y-%m-%dT%H:%M:%SZ"),
        }
        for certificate in certificates
    ]

    def print_text() -> None:
        for row in rows:
            click.echo(
                f"# {row['id']}: {', '.join(row['names']) or 'no hosts'}; "
                f"valid until {format_local_time(row['expires'])}"
            )
            click.echo(f'tls_cert = "{row["cert"]}"\ntls_key = "{row["key"]}"\ntls_ca = "{ca_path}"\n')
        if with_setup_hints:
            click.echo(
                f"# Each node gets its own pair and ca.pem. Keep {directory / authority.CA_KEY} away from all nodes."
            )
            click.echo("# Peer http addresses must now use https://. Clients need --cacert or LASTGOOD_CACERT.")

    Output(as_json=as_json).document({"ca": str(ca_path), "nodes": rows}, print_text)
