"""An order service that records each order once, even if the primary fails during the request."""

import os
import secrets
from contextlib import asynccontextmanager

from fastapi import FastAPI
from sqlalchemy import select
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from primacy.integrations.middleware import ReadYourWritesASGI
from primacy.integrations.sqlalchemy import transactional

primary = create_async_engine(os.environ["DATABASE_URL"])
replicas = create_async_engine(os.environ.get("DATABASE_READ_URL", primary.url))


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    item: Mapped[str]


@asynccontextmanager
async def lifespan(_app):
    async with primary.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
    yield
    await primary.dispose()
    await replicas.dispose()


app = FastAPI(lifespan=lifespan)
app.add_middleware(ReadYourWritesASGI, secret=os.environ.get("SECRET_KEY", secrets.token_hex()))


@app.post("/orders")
@transactional(async_sessionmaker(primary))
async def place_order(session, item: str):
    order = Order(item=item)
    session.add(order)
    await session.flush()
    return {"id": order.id}


@app.get("/orders")
async def latest_orders():
    async with replicas.connect() as connection:
        rows = await connection.execute(select(Order).order_by(Order.id.desc()).limit(100))
        return rows.mappings().all()
