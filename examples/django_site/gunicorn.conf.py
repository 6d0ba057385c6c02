wsgi_app = "django.core.wsgi:get_wsgi_application()"
raw_env = ["DJANGO_SETTINGS_MODULE=settings"]
workers = 2
threads = 4


def post_worker_init(worker):
    from geraft_django import store

    store()  # start the node before the first request
