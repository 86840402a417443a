FROM debian:bookworm-slim AS python
RUN apt-get update && apt-get install --yes --no-install-recommends python3 python3-psycopg2

FROM python
ARG RELEASE=1
ENV RELEASE=$RELEASE PYTHONUNBUFFERED=1
COPY shop.py /app/
WORKDIR /app
USER 1000:1000
ENTRYPOINT ["python3", "shop.py"]
