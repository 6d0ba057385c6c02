"""create_all() of SQLAlchemy, while another process creates the same tables."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

import geraft
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow


@pytest.fixture(params=["sqlite+geraft://", "geraft://"])
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    with geraft.open(tmp_path, Structures, id="n1", members={"n1": free_addresses(1)[0]}) as store:
        engine = sa.create_engine(request.param, connect_args={"store": store})
        yield engine
        engine.dispose()


def test_loser_creates_the_remaining_tables_and_keeps_its_first_rows(engine: Any) -> None:
    schema = sa.MetaData()
    first, _, _ = (sa.Table(name, schema, sa.Column("id", sa.Integer, index=True)) for name in "abc")
    sa.event.listen(first, "after_create", sa.DDL("INSERT INTO a VALUES (1)"))

    @sa.event.listens_for(schema, "before_create", once=True)
    def overtake(*_: Any, **__: Any) -> None:
        with engine.begin() as other:
            other.exec_driver_sql("CREATE TABLE b (id)")

    schema.create_all(engine)
    with engine.connect() as connection:
        names = connection.exec_driver_sql("SELECT name FROM sqlite_master ORDER BY name").scalars().all()
        assert names == ["a", "b", "c", "ix_a_id", "ix_c_id"]
        assert connection.exec_driver_sql("SELECT id FROM a").scalars().all() == [1]


@pytest.mark.parametrize("broken", [sa.CheckConstraint, lambda text: sa.Index("broken", text)], ids=["table", "index"])
def test_errors_of_the_schema_reach_the_caller(engine: Any, broken: Any) -> None:
    schema = sa.MetaData()
    sa.Table("a", schema, sa.Column("id", sa.Integer))
    sa.Table("b", schema, sa.Column("id", sa.Integer), broken(sa.text("missing > 0")))
    with pytest.raises(sa.exc.OperationalError, match="missing"):
        schema.create_all(engine)
    if engine.url.drivername == "geraft":
        assert sa.inspect(engine).get_table_names() == []
