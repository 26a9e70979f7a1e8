# The image for the shop's services and the cluster's nodes. docker-compose.yml mounts the services' source code.
FROM python:3.15-slim-bookworm
RUN useradd --system --uid 10001 --home-dir /data shop && mkdir /data && chown shop:shop /data && python -m venv /opt/shop
ENV PATH=/opt/shop/bin:$PATH
WORKDIR /build
# The dependencies are in a separate layer, which stays cached when only the source changes.
COPY pyproject.toml ./
RUN python -c "import tomllib; project = tomllib.load(open('pyproject.toml', 'rb'))['project']; extras = project['optional-dependencies']; \
print(*project['dependencies'], *extras['transactions'], *extras['rabbitmq'], sep='\n')" >requirements.txt \
 && pip install --no-cache-dir -r requirements.txt fastapi httpx uvicorn
COPY . ./
RUN pip install --no-cache-dir --no-deps . && rm -rf /build/*
USER shop
WORKDIR /shop
VOLUME /data
