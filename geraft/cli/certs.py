"""geraft certs: creates and shows the certificates and tokens of members and clients."""

from __future__ import annotations

import os
from collections.abc import Callable

import click

from geraft.admin.command import Failed, NodeIdParam, TextParam, Verb, VerbGroup

DIRECTORY = click.Path(file_okay=False)
DAYS_MAX = 36_500
TOKENS = "tokens"
"""Name of the file with the digests of tokens. Copied from geraft.security.tls, because that module is slow to
import."""


@click.group(cls=VerbGroup)
def certs() -> None:
    """Create certificates for the members of a cluster and for its clients, and show when they expire.

    Certificates give each member and each client a key of its own. If only members need credentials, geraft secret is
    simpler.

    \b
    Example: certificates for a cluster of three nodes and an admin
      geraft certs ca
      geraft certs member n1 n2 n3
      geraft certs client ann --role admin
    """


def ca_option(verb: Verb) -> Verb:
    return click.option(
        "--ca",
        "directory",
        type=DIRECTORY,
        default="certs",
        show_default=True,
        help="Directory of the authority. Each certificate gets a subdirectory with the name of its owner.",
    )(verb)


def days_option(days: int) -> Callable[[Verb], Verb]:
    return click.option(
        "--days",
        type=click.IntRange(1, DAYS_MAX),
        default=days,
        show_default=True,
        help="Period of validity.",
    )


def role_option(verb: Verb) -> Verb:
    return click.option(
        "--role",
        type=click.Choice(["read", "write", "admin"]),
        default="write",
        show_default=True,
        help="read: may read. write: may also write. admin: may also change the cluster, its settings, and back it up.",
    )(verb)


@certs.command()
@click.option("--cluster", type=TextParam(), default="geraft", show_default=True, help="Name of the cluster.")
@ca_option
@days_option(3650)
def ca(cluster: str, directory: str, days: int) -> None:
    """Create an authority, which signs all certificates of a cluster.

    The members trust its certificate. Anyone with ca.key can create a valid member. No node needs ca.key, so store it
    away from the nodes.

    \b
    Example
      geraft certs ca --cluster bank
    """
    from geraft.security.authority import AUTHORITY_KEY, CertificateAuthority

    CertificateAuthority.new(cluster, days).keep(directory)
    click.echo(f"{directory} holds the authority of cluster {cluster}; keep {directory}/{AUTHORITY_KEY} secret")


@certs.command()
@click.argument("ids", nargs=-1, required=True, metavar="ID...")
@ca_option
@days_option(365)
def member(ids: tuple[str, ...], directory: str, days: int) -> None:
    """Create a certificate for each member.

    Use it for --tls-dir of geraft serve, or tls= of RaftNode. Existing certificates are replaced by new ones, which a
    running node loads within seconds.

    \b
    Example
      geraft certs member n1 n2 n3
      geraft serve --id n1 --tls-dir certs/n1 ...
    """
    _issue(ids, "member", directory, days)


@certs.command()
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@role_option
@ca_option
@days_option(365)
@click.option(
    "--from-secret", is_flag=True, help="For a cluster with a secret: sign with the authority of GERAFT_SECRET."
)
def client(names: tuple[str, ...], role: str, directory: str, days: int, from_secret: bool) -> None:
    """Create a certificate for each client.

    Use it for --tls-dir of the other verbs, or tls= of Client.

    \b
    Example
      geraft certs client ann --role admin
      GERAFT_TLS_DIR=certs/ann geraft status
    """
    _issue(names, role, directory, days, from_secret=from_secret)


@certs.command()
@click.argument("name", type=NodeIdParam())
@role_option
@ca_option
@days_option(90)
@click.option("--withdraw", is_flag=True, help="Revoke the token of that name instead.")
def token(name: str, role: str, directory: str, days: int, withdraw: bool) -> None:
    """Create a token for a client.

    A token is a secret that a client sends instead of a certificate. The connection still uses TLS. Nodes accept the
    tokens whose digests are in the file `tokens` of their credentials. The command updates these files in the
    authority's directory. Copy the file to nodes that keep their credentials elsewhere.

    \b
    Example
      geraft certs token web --role write
      GERAFT_TLS_DIR=certs/web geraft kv get color
    """
    from geraft.security.authority import save_token
    from geraft.security.identity import CLIENT_ROLES

    place = save_token(directory, name, None if withdraw else CLIENT_ROLES[role], days)
    if withdraw:
        click.echo(f"revoked the token of {name}; copy {directory}/tokens to nodes elsewhere")
    else:
        click.echo(f"{place} holds the token of {name}; copy {directory}/tokens to nodes elsewhere")


def _issue(names: tuple[str, ...], role: str, directory: str, days: int, *, from_secret: bool = False) -> None:
    from geraft.security.authority import CertificateAuthority, identity_for, save_credentials
    from geraft.security.identity import SecurityRole
    from geraft.security.secret import SecretTls, credentials_from

    if not from_secret:
        authority = CertificateAuthority.read(directory)
    elif isinstance(tls := credentials_from(None, None), SecretTls):
        authority = tls.authority
    else:
        raise click.UsageError("--from-secret needs GERAFT_SECRET")
    identities = [identity_for(SecurityRole[role.upper()], name, authority.cluster) for name in names]
    for identity in identities:
        place = save_credentials(directory, identity, authority, days)
        click.echo(f"{place} holds the certificate of {identity} of cluster {identity.cluster}")


@certs.command()
@click.argument("places", nargs=-1, type=click.Path(exists=True), metavar="[PATH]...")
def show(places: tuple[str, ...]) -> None:
    """Show owner and expiry of certificates and tokens.

    PATH is a file, or a directory that is searched with all subdirectories. Exits with 1 if a certificate or token has
    expired, or expires within 30 days.

    \b
    Example
      geraft certs show
      geraft certs show certs/n1/tls.crt
    """
    from geraft.security.authority import described, described_tokens
    from geraft.security.tls import DAY, WARNED_SECONDS

    late = []
    for path in _certificates_in(places or ("certs",)):
        is_token = os.path.basename(path) == TOKENS
        for found in described_tokens(path) if is_token else described(path):
            days = found.days_left
            date = f"{found.ends_at:%Y-%m-%d}"
            ends = f"valid until {date}, {days} days" if days >= 0 else f"expired on {date}"
            owner = f"{found.identity or 'authority'} of cluster {found.cluster or '(none)'}"
            click.echo(f"{path}: {f'token of {found.identity}' if is_token else owner}, {ends}")
            if days < WARNED_SECONDS / DAY:
                late.append(path)
    if late:
        raise Failed(f"replace these soon: {', '.join(dict.fromkeys(late))}")


def _certificates_in(places: tuple[str, ...]) -> list[str]:
    found = []
    for place in places:
        if os.path.isfile(place):
            found.append(place)
            continue
        below = [os.path.join(where, name) for where, _, names in os.walk(place) for name in names]
        tokens = os.path.join(place, TOKENS)  # skips subdirectories, as all members have the same file
        found += sorted(path for path in below if path.endswith((".crt", ".pem")) or path == tokens)
    if not found:
        raise Failed(f"there is no certificate in {', '.join(places)}")
    return found
